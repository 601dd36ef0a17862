"""`QueueLock`: the file lock that allows one process to write the job store in a directory.

A file server can drop a lock, a home can be mounted again, and a takeover renames the directory. So a lock counts only
while its path still leads to the locked file.
"""

from __future__ import annotations

import contextlib
import os

from ....errors import StateInUse
from ...system.state_dirs import try_lock
from ..files import LOCK_FILE, STORE_FILE, job_id_registry_folder


class QueueLock:
    """The file lock that a process must hold to write the job store in `directory`.

    The constructor does not acquire it.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._path = os.path.join(directory, LOCK_FILE)
        self.descriptor: int = -1

    def acquire(self) -> None:
        """Opens the lock file and locks it, replacing any lock that this object held. Raises StateInUse or OSError."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        self.close()
        self.descriptor = descriptor
        if not (try_lock(descriptor) and self._path_refers_to_open_file()):
            raise StateInUse(self._directory)

    @property
    def is_intact(self) -> bool:
        """True if the lock file's path still leads to the file that this object has open."""
        try:
            return self._path_refers_to_open_file()
        except OSError:
            return False

    def _path_refers_to_open_file(self) -> bool:
        return os.path.samestat(os.fstat(self.descriptor), os.stat(self._path))

    def close(self) -> None:
        if self.descriptor >= 0:
            with contextlib.suppress(OSError):  # the descriptor is released even if `close` reports an error
                os.close(self.descriptor)
        self.descriptor = -1


def is_store_gone(directory: str, descriptor: int) -> bool:
    """Returns True if the job store was moved or deleted. Raises OSError if the home directory is unavailable.

    A missing database file may also mean that the home directory is not mounted. So the file counts as gone only with
    further evidence: the folder of job ids beside `directory` is still visible, or the open file `descriptor` in
    `directory` has been deleted.
    """
    try:
        os.stat(os.path.join(directory, STORE_FILE))
    except FileNotFoundError:
        if os.path.isdir(job_id_registry_folder(directory)) or os.fstat(descriptor).st_nlink == 0:
            return True
        raise
    return False
