"""`JobIdAllocator`: the ids of new jobs, which are unique among all queues that share a home.

A queue takes a number by making an empty file of that name, which only one can do, also on NFS. A counter under a lock
would be shorter, but a node that dies with the lock would stop `submit` on all others.
"""

from __future__ import annotations

import contextlib
import math
import os
import time

from ....errors import ShoalError
from ...detached import state_dirs
from ..database import StoreUnwritable, open_database_read_only
from ..files import ids_folder
from ..store import JobStore
from .home_stores import find_home_stores

# Seconds for which a queue counts on from its last number, without a look at the folder.
_FRESH_SECONDS = 60.0
# A number's file is removed once it is this many seconds older than the highest number's. Every queue has listed the
# folder again by then, so none can take that number a second time.
_KEPT_SECONDS = 86400.0


class JobIdAllocator:
    """The numbers for the queue in `directory`."""

    def __init__(self, directory: str) -> None:
        self._directory, self._folder = directory, ids_folder(directory)
        self._last, self._listed_at = 0, -math.inf

    def allocate(self, above: int, excluded: int = 0) -> int:
        """Returns a new number. `above`: the highest of the queue's own store. Raises StoreUnwritable."""
        try:
            if time.monotonic() > self._listed_at + _FRESH_SECONDS:
                self._last, self._listed_at = self._highest_taken(), time.monotonic()
            number = max(above, self._last, self._highest_of_earlier_releases()) + 1
            while number == excluded or not self.mark_taken(number):
                number += 1
        except OSError as error:
            raise StoreUnwritable(self._folder, error) from None
        self._last = number
        return number

    def mark_taken(self, number: int) -> bool:
        """Marks a number as taken. Returns False if it was already. Raises OSError."""
        os.makedirs(self._folder, 0o700, exist_ok=True)
        try:
            os.close(os.open(os.path.join(self._folder, str(number)), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            return False
        return True

    def _highest_taken(self) -> int:
        """Returns the highest number in the folder, and removes old files. Ages use only the file server's clock."""
        state_dirs.make_private_directory(self._folder)
        numbers = sorted(int(name) for name in os.listdir(self._folder) if name.isascii() and name.isdigit())
        paths = [os.path.join(self._folder, str(number)) for number in numbers]
        with contextlib.suppress(OSError, IndexError):  # another queue removes them too
            oldest_kept = os.stat(paths[-1]).st_mtime - _KEPT_SECONDS
            for path in paths:
                if os.stat(path).st_mtime >= oldest_kept:
                    break
                os.unlink(path)
        return max(numbers, default=0)

    def _highest_of_earlier_releases(self) -> int:
        """Returns the highest job id in the home's stores of release 0.3, which creates no files for its ids.

        A store that cannot be read is skipped, so that it does not block `submit`.
        """
        highest = 0
        for store in find_home_stores(os.path.dirname(self._directory)):
            if store.directory != self._directory and not store.shares_ids:
                with (
                    contextlib.suppress(ShoalError),
                    contextlib.closing(open_database_read_only(store.directory)) as database,
                ):
                    highest = max(highest, JobStore(store.directory, database).highest_id())
        return highest
