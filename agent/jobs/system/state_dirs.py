"""The directories of a user's job state and logs. Each node has its own, because NFS often shares home directories."""

from __future__ import annotations

import contextlib
import fcntl
import os

from ....capabilities.support.atomic_files import sync_directory as sync_directory  # noqa: PLC0414 - one of this module's helpers
from ...errors import StateUnusable

# Seconds for which finished jobs, workers' default logs and empty default logs are kept.
RETENTION_SECONDS = 30 * 86400
# The cleanup of old logs skips a log if an empty file exists with the log's name plus this suffix. That protects a file
# that the user has named with `--log` inside shoal's own log folders.
KEEP_MARKER_SUFFIX = ".keep"
# An empty file with a log's name plus this suffix marks the default log of a worker, which may be deleted when old.
WORKER_MARKER_SUFFIX = ".worker"


def user_state_directory() -> str:
    base = os.environ.get("XDG_STATE_HOME", "")
    return os.path.join(base if os.path.isabs(base) else os.path.expanduser("~/.local/state"), "shoal")


def jobs_directory() -> str:
    return os.path.join(user_state_directory(), "jobs")


def work_directory(key: str) -> str:
    """Returns the private folder in which a copy of a job with `--send` runs."""
    return os.path.join(user_state_directory(), "work", key)


def work_directory_after_end(running: str, key: str) -> str:
    """Returns where the copy with this key is once its job has ended, given the path at which it ran."""
    parent, name = os.path.split(running)
    return os.path.join(os.path.dirname(parent) if os.path.basename(parent) == name else parent, key)


def work_directory_for_users(key: str) -> str:
    """Tells the user where such a folder is on another node, if that node cannot be asked."""
    return f"~/.local/state/shoal/work/{key}"


def node_directory(node_id: str) -> str:
    return os.path.join(jobs_directory(), node_id)


def state_home_of(directory: str) -> str:
    """Returns the value of XDG_STATE_HOME with which `node_directory` gives `directory`."""
    return os.path.dirname(directory).removesuffix("shoal/jobs")


def locate_default_logs(task: str) -> str:
    """Tells the user where the default logs of a job or task such as `17_3` are: a path, or a pattern for the shell."""
    import glob  # imported here because every job command loads this module

    pattern = os.path.join(glob.escape(jobs_directory()), "*", "*", f"{task}[._]*log")
    found = glob.glob(pattern)
    if not found:
        return f"{pattern} on the node that ran it"
    return found[0] if len(found) == 1 else pattern


def list_directory(directory: str) -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(os.listdir(directory))
    return []


def make_private_directory(path: str) -> None:
    """Creates a directory and its missing parents, accessible only to this user. Raises StateUnusable."""
    try:
        if not os.path.isdir(parent := os.path.dirname(path)):
            make_private_directory(parent)
        os.makedirs(path, 0o700, exist_ok=True)
    except OSError as error:
        raise StateUnusable(path, f"{error.strerror}", error.errno) from None


def try_lock(descriptor: int) -> bool:
    """Takes an exclusive lock on a file without blocking. Returns False if another process holds the lock.

    The lock lasts until the last copy of the descriptor is closed.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
