"""Finds out whether a file system's write error has hit one of a job's files.

syncfs(2) reports an error of any file, whoever wrote it and however long ago. fsync(2) reports only that file's, and
does so even to a new descriptor if nobody has seen the error yet.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator

# The search gives up after this many seconds, because the directory may be a home with millions of files.
_SEARCH_SECONDS = 10.0
# Files count as the job's if they changed this many seconds before its start, as some file systems round their times.
_CLOCK_SLACK_SECONDS = 2.0


def raise_error_of_recent_files(directory: int, since: float) -> None:
    """Raises the OSError of a failed write to a file below `directory` that this user has changed `since` a time."""
    for path in _find_recent_files(directory, since - _CLOCK_SLACK_SECONDS):
        try:
            file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        except FileNotFoundError, PermissionError:
            continue
        try:
            fsync_if_supported(file)
        finally:
            os.close(file)


def fsync_if_supported(descriptor: int) -> None:
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise


def _find_recent_files(directory: int, since: float) -> Iterator[str]:
    """Yields the relative paths of this user's changed files on the directory's file system, the nearest first."""
    deadline = time.monotonic() + _SEARCH_SECONDS
    device = os.fstat(directory).st_dev
    folders = collections.deque(["."])
    while folders:
        folder = folders.popleft()
        for name, status in _list_folder(directory, folder):
            if time.monotonic() > deadline:
                return
            if status.st_dev != device:
                continue
            if stat.S_ISDIR(status.st_mode):
                folders.append(os.path.join(folder, name))
            elif stat.S_ISREG(status.st_mode) and status.st_uid == os.getuid() and status.st_ctime >= since:
                yield os.path.join(folder, name)


def _list_folder(directory: int, folder: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yields the name and status of each entry that can be read. `folder` is relative to `directory`."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY, dir_fd=directory)
        stack.callback(os.close, descriptor)
        for name in os.listdir(descriptor):
            with contextlib.suppress(OSError):
                yield name, os.lstat(name, dir_fd=descriptor)
