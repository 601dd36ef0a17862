"""Reads the table of mounts, and tells whether a folder is on a file system that several machines may share."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from typing import Literal, NamedTuple

from . import processes

_SHARED_TYPE = (
    rb"nfs4?|cifs|smb3|smbfs|afpfs|ceph|lustre|gpfs|beegfs|wekafs|panfs|afs|9p|virtiofs|vboxsf|gfs2|ocfs2|macfuse"
    rb"|fuse(\.(?!mergerfs|gocryptfs|encfs|fuse-overlayfs|shfs).*)?"
)


class MountEntry(NamedTuple):
    """One line of /proc/PID/mountinfo; see proc(5)."""

    mount_id: int
    device: int
    point: bytes
    kind: bytes
    is_writable: bool
    """True if neither the mount nor its file system is read-only."""
    is_slave: bool
    """True if the mount receives the mount events of another, as in a service's private namespace."""


def read_mounts(pid: int | Literal["self"] = "self") -> list[MountEntry]:
    """Returns the mounts that a process sees, or [] if it is hidden or the system has no /proc."""
    return parse_mountinfo(processes.read_proc_file(pid, "mountinfo"))


def parse_mountinfo(mountinfo: bytes) -> list[MountEntry]:
    # A carriage return in a name is not escaped, and a source may be empty. So split only at single separators.
    return [_parse_line(line.split(b" ")) for line in mountinfo.split(b"\n") if line]


def _parse_line(fields: list[bytes]) -> MountEntry:
    mount_id, _parent, device, _root, point, mount_options, *rest = fields
    separator = rest.index(b"-")
    kind, _source, file_system_options = rest[separator + 1 : separator + 4]
    if b"\\" in point:
        point = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), point)
    return MountEntry(
        mount_id=int(mount_id),
        device=os.makedev(*map(int, device.split(b":"))),
        point=point,
        kind=kind,
        is_writable=mount_options.startswith(b"rw") and file_system_options.startswith(b"rw"),
        is_slave=any(tag.startswith(b"master:") for tag in rest[:separator]),
    )


def is_shared(real_path: bytes, mounts: Iterable[tuple[bytes, bytes]]) -> bool:
    """Returns True if the innermost of the mounts that hold a path is shared. A later mount hides an earlier one."""
    types = {point: kind for point, kind in mounts if (real_path + b"/").startswith(os.path.join(point, b""))}
    return re.fullmatch(_SHARED_TYPE, types.get(max(types, key=len, default=b""), b"")) is not None


def is_on_network_file_system(path: bytes) -> bool:
    if sys.platform == "linux":
        return is_shared(os.path.realpath(path), ((mount.point, mount.kind) for mount in read_mounts()))
    from . import psutil_fallback

    return is_shared(os.path.realpath(path), psutil_fallback.mounts())
