"""The changes to a state file since it was last written: `NAME.changes`, a line of checksum and JSON for each.

Replacing a file takes about a millisecond, and appending a line some microseconds. Lines are never synced. The first
line is a token that the state file has too, so the log of another version of that file is not applied.

Only `directory` uses it.
"""

import errno
import hashlib
import json
import os
from typing import Any, NamedTuple

from ... import forks
from .file_access import create_private_file, remove_file


class LoggedChanges(NamedTuple):
    """The values of the lines before the first invalid one. `fault`: why others may be missing; empty if none is."""

    values: list[Any]
    fault: str = ""


class ChangeLog:
    """A new log without changes, in the directory with the descriptor `dir_fd`. Raises OSError."""

    def __init__(self, dir_fd: int, name: str, token: str) -> None:
        draft = f".{change_log_file_name(name)}.draft"
        self._handle = forks.close_fd_in_children(create_private_file(dir_fd, draft))
        try:
            self._write(token)
            os.replace(draft, change_log_file_name(name), src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
        except OSError:
            self.close()
            remove_file(dir_fd, draft)
            raise

    def append(self, value: Any) -> bool:
        """Returns False if the line was not written whole, or the file was deleted. The log is then of no more use."""
        try:
            self._write(value)
            return os.fstat(self._handle).st_nlink > 0
        except OSError:
            return False

    def _write(self, value: Any) -> None:
        text = json.dumps(value).encode()
        line = b"%s %s\n" % (_checksum(text), text)
        if (written := os.write(self._handle, line)) < len(line):
            os.ftruncate(self._handle, os.fstat(self._handle).st_size - written)  # or it would look like damage
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        forks.unregister_fd(self._handle)
        os.close(self._handle)


def change_log_file_name(name: str) -> str:
    return f"{name}.changes"


def parse_changes(content: bytes, token: str) -> LoggedChanges:
    values: list[Any] = []
    for line in content.splitlines() or [b""]:
        checksum, _, text = line.partition(b" ")
        if checksum != _checksum(text):
            return LoggedChanges(values[1:], f"line {len(values) + 1} is invalid")
        values.append(json.loads(text))
        if values[0] != token:  # the agent ended before it could replace an earlier log
            return LoggedChanges([])
    return LoggedChanges(values[1:])


def _checksum(text: bytes) -> bytes:
    return hashlib.blake2b(text, digest_size=8).hexdigest().encode()
