"""An append-only log of the changes to a state file since that file was last written in full.

The log is the file `NAME.changes`. Each line holds a checksum and one change as JSON. Replacing a file takes about a
millisecond, while appending a line takes some microseconds. Lines are never synced to disk.

The first line holds a token that the state file contains too. The token keeps a log from being applied to another
version of the state file.

Only `directory.py` uses this module.
"""

import contextlib
import errno
import hashlib
import json
import os
from typing import Any, NamedTuple

from ....capabilities.support.atomic_files import create_anew
from ... import forks
from .file_access import FILE_MODE


class LoggedChanges(NamedTuple):
    """The changes that were read from a log file, up to its first invalid line.

    `fault` says why further changes may have been lost. It is empty if the log was intact.
    """

    values: list[Any]
    fault: str = ""


class ChangeLog:
    """An append-only log of the changes to one state file.

    The constructor creates an empty log in the directory `dir_fd`, and raises OSError if that fails.
    """

    def __init__(self, dir_fd: int, name: str, token: str) -> None:
        draft = f".{change_log_file_name(name)}.draft"
        self._fd = forks.close_fd_in_children(create_anew(draft, FILE_MODE, dir_fd=dir_fd))
        try:
            self._write_line(token)
            os.replace(draft, change_log_file_name(name), src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
        except OSError:
            self.close()
            with contextlib.suppress(FileNotFoundError):
                os.unlink(draft, dir_fd=dir_fd)
            raise

    def append(self, value: Any) -> bool:
        """Appends one change to the log, and returns True on success.

        Returns False if the write failed, or if the log file was deleted. The caller must then stop using this log.
        """
        try:
            self._write_line(value)
            return os.fstat(self._fd).st_nlink > 0
        except OSError:
            return False

    def _write_line(self, value: Any) -> None:
        text = json.dumps(value).encode()
        line = b"%s %s\n" % (_checksum(text), text)
        if (written := os.write(self._fd, line)) < len(line):
            # Remove the partly written line, because a reader would take it for file corruption.
            os.ftruncate(self._fd, os.fstat(self._fd).st_size - written)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        forks.unregister_fd(self._fd)
        os.close(self._fd)


def change_log_file_name(name: str) -> str:
    return f"{name}.changes"


def parse_changes(content: bytes, token: str) -> LoggedChanges:
    """Parses a change log up to its first invalid line. Returns no changes if the log starts with another `token`."""
    values: list[Any] = []
    for line in content.splitlines() or [b""]:
        checksum, _, text = line.partition(b" ")
        if checksum != _checksum(text):
            return LoggedChanges(values[1:], f"line {len(values) + 1} is invalid")
        values.append(json.loads(text))
        # Ignore a log that belongs to an older version of the state file. Such a log remains if the agent exited before
        # it could start a new log.
        if values[0] != token:
            return LoggedChanges([])
    return LoggedChanges(values[1:])


def _checksum(text: bytes) -> bytes:
    return hashlib.blake2b(text, digest_size=8).hexdigest().encode()
