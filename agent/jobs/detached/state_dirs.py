"""The user's private files of jobs. They lie under the node's id, because homes are often shared by NFS."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os

from ...errors import StateUnusable

# Seconds for which finished jobs and their default logs are kept.
RETENTION_SECONDS = 30 * 86400
# The suffix of an empty file beside a `--log` that its user has put among the default logs.
KEEP_MARKER_SUFFIX = ".keep"


def jobs_directory() -> str:
    base = os.environ.get("XDG_STATE_HOME", "")
    return os.path.join(base if os.path.isabs(base) else os.path.expanduser("~/.local/state"), "shoal", "jobs")


def node_directory(node_id: str) -> str:
    return os.path.join(jobs_directory(), node_id)


def list_directory(directory: str) -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(os.listdir(directory))
    return []


def make_private_directory(path: str) -> None:
    """Makes a directory and those above it for this user alone. Raises StateUnusable."""
    try:
        if not os.path.isdir(parent := os.path.dirname(path)):
            make_private_directory(parent)
        os.makedirs(path, 0o700, exist_ok=True)
    except OSError as error:
        raise StateUnusable(path, f"{error.strerror}", error.errno) from None


def try_lock(descriptor: int) -> bool:
    """Locks a file until its last descriptor is closed. Returns False if another process has the lock."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # EINVAL: this file system cannot flush a directory; see fsync(2)
            raise
    finally:
        os.close(descriptor)
