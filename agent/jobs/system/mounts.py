"""Tells whether a folder is on a file system that several machines may share."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable

from . import processes

_SHARED_TYPE = (
    rb"nfs4?|cifs|smb3|smbfs|afpfs|ceph|lustre|gpfs|beegfs|wekafs|panfs|afs|9p|virtiofs|vboxsf|gfs2|ocfs2|macfuse"
    rb"|fuse(\.(?!mergerfs|gocryptfs|encfs|fuse-overlayfs|shfs).*)?"
)


def mounts_in(mountinfo: bytes) -> list[tuple[bytes, bytes]]:
    """Returns the mount point and the type of each line of /proc/PID/mountinfo."""
    rows = (line.split(b" ") for line in mountinfo.split(b"\n") if line)
    return [(unescape_mount_point(row[4]), row[row.index(b"-") + 1]) for row in rows]


def unescape_mount_point(point: bytes) -> bytes:
    return re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), point) if b"\\" in point else point


def is_shared(real_path: bytes, mounts: Iterable[tuple[bytes, bytes]]) -> bool:
    """Returns True if the innermost of the mounts that hold a path is shared. A later mount hides an earlier one."""
    types = {point: kind for point, kind in mounts if (real_path + b"/").startswith(os.path.join(point, b""))}
    return re.fullmatch(_SHARED_TYPE, types.get(max(types, key=len, default=b""), b"")) is not None


def is_on_network_file_system(path: bytes) -> bool:
    if sys.platform == "linux":
        return is_shared(os.path.realpath(path), mounts_in(processes.read_proc_file("self", "mountinfo")))
    from . import psutil_fallback

    return is_shared(os.path.realpath(path), psutil_fallback.mounts())
