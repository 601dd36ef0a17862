"""`QueueLock`: the right to write the store of a directory.

A file server can drop a lock, a home can be mounted again, and a takeover renames the directory. So a lock counts only
while its path still leads to the locked file.
"""

from __future__ import annotations

import contextlib
import os

from ....errors import StateInUse
from ...detached.state_dirs import try_lock
from ..files import LOCK_FILE, STORE_FILE, ids_folder


class QueueLock:
    """The lock of a directory; not taken yet."""

    def __init__(self, directory: str) -> None:
        self._directory, self._path = directory, os.path.join(directory, LOCK_FILE)
        self.descriptor: int = -1

    def acquire(self) -> None:
        """Takes the lock, or takes it anew. Raises StateInUse or OSError."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        self.close()
        self.descriptor = descriptor
        if not (try_lock(descriptor) and self._is_at_its_path()):
            raise StateInUse(self._directory)

    @property
    def is_intact(self) -> bool:
        try:
            return self._is_at_its_path()
        except OSError:
            return False

    def _is_at_its_path(self) -> bool:
        return os.path.samestat(os.fstat(self.descriptor), os.stat(self._path))

    def close(self) -> None:
        if self.descriptor >= 0:
            with contextlib.suppress(OSError):  # the descriptor is closed in any case
                os.close(self.descriptor)
        self.descriptor = -1


def is_store_gone(directory: str, descriptor: int) -> bool:
    """Returns True if the store was moved or deleted. Raises OSError if the home is away, so that nobody can tell.

    A home that is not mounted lacks the store too, but also the folder of ids beside its directory. If that is missing,
    a file of the directory that is still open as `descriptor` shows whether all was deleted.
    """
    try:
        os.stat(os.path.join(directory, STORE_FILE))
    except FileNotFoundError:
        if os.path.isdir(ids_folder(directory)) or os.fstat(descriptor).st_nlink == 0:
            return True
        raise
    return False
