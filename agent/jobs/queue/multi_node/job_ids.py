"""`JobIdAllocator`: the ids of new jobs, which are unique among all queues that share a home directory.

A queue takes an id by creating an empty file of that name. Only one queue can succeed, also on NFS. A counter under a
lock would be simpler, but a node that died while holding the lock would block `submit` on all other nodes.
"""

from __future__ import annotations

import contextlib
import math
import os
import time

from ....errors import ShoalError
from ...system import state_dirs
from ..database import StoreUnwritable, open_database_read_only
from ..files import job_id_registry_folder
from ..store import JobStore
from .home_stores import find_job_stores_in_home

# Seconds between scans of the shared folder that records the used job ids. Between scans, a queue searches for a free
# id upwards from the last id that it allocated.
_RELIST_SECONDS = 60.0
# Each used job id is recorded as an empty file. That file is removed once it is this many seconds older than the file
# of the highest id. Every queue knows a higher id by then, so none will reuse the removed id.
_KEEP_FILE_SECONDS = 86400.0


class JobIdAllocator:
    """Allocates job ids for the queue in `directory`. The ids are unique among the queues in one home directory."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._folder = job_id_registry_folder(directory)
        self._last_id = 0
        self._listed_at = -math.inf

    def allocate(self, above: int, excluded: int = 0) -> int:
        """Returns a new job id, other than `excluded`. Raises StoreUnwritable.

        `above` is the highest id in the queue's own store.
        """
        try:
            if time.monotonic() > self._listed_at + _RELIST_SECONDS:
                self._last_id = self._scan_for_highest_used_id()
                self._listed_at = time.monotonic()
            number = max(above, self._last_id, self._highest_id_in_legacy_stores()) + 1
            while number == excluded or not self.try_reserve_id(number):
                number += 1
        except OSError as error:
            raise StoreUnwritable(self._folder, error) from None
        self._last_id = number
        return number

    def try_reserve_id(self, number: int) -> bool:
        """Creates the marker file of a job id. Returns False if the id was already taken. Raises OSError."""
        os.makedirs(self._folder, 0o700, exist_ok=True)
        try:
            os.close(os.open(os.path.join(self._folder, str(number)), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            return False
        return True

    def _scan_for_highest_used_id(self) -> int:
        """Returns the highest job id that has a marker file, and removes old marker files.

        File ages are measured against the highest id's file, so only the file server's clock matters.
        """
        state_dirs.make_private_directory(self._folder)
        numbers = sorted(int(name) for name in os.listdir(self._folder) if name.isascii() and name.isdigit())
        paths = [os.path.join(self._folder, str(number)) for number in numbers]
        # The folder may be empty, and another queue may be removing the same files.
        with contextlib.suppress(OSError, IndexError):
            oldest_kept = os.stat(paths[-1]).st_mtime - _KEEP_FILE_SECONDS
            for path in paths:
                if os.stat(path).st_mtime >= oldest_kept:
                    break
                os.unlink(path)
        return max(numbers, default=0)

    def _highest_id_in_legacy_stores(self) -> int:
        """Returns the highest job id in the stores that release 0.3 wrote in this home directory.

        That release does not record its ids in the shared folder, so its databases must be read. An unreadable database
        is skipped, so that it does not block `submit`.
        """
        highest = 0
        for store in find_job_stores_in_home(os.path.dirname(self._directory)):
            if store.directory != self._directory and not store.shares_ids:
                with (
                    contextlib.suppress(ShoalError),
                    contextlib.closing(open_database_read_only(store.directory)) as database,
                ):
                    highest = max(highest, JobStore(store.directory, database).highest_job_id())
        return highest
