"""Cuts the contents of files into blocks, and joins them again.

The blocks of a list of files, put together, are the files' contents in their order. A large file has blocks of its
own. Small files share blocks, because a stored file for each would cost more than the transfer. Where such a block ends
depends on one file alone, so that an edit changes few blocks.
"""

from __future__ import annotations

import errno
import hashlib
import os
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ..system.events import write_all

BLOCK_BYTES = 1 << 20
# The size below which files share a block, and the average size of such a block.
_SMALL_BYTES = 128 << 10
# The size that counts for an empty file, so that a block has a few hundred files at most.
_BYTES_PER_FILE = 512


class FileEntry(NamedTuple):
    """A file as it was read."""

    name: bytes
    mode: int
    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, name: bytes, status: os.stat_result) -> FileEntry:
        return cls(name, status.st_mode & 0o777, status.st_ino, status.st_size, status.st_mtime_ns)

    def matches(self, status: os.stat_result) -> bool:
        """Returns True if the file with this status is still the one that was read."""
        return (self.inode, self.size, self.mtime_ns) == (status.st_ino, status.st_size, status.st_mtime_ns)


def digest_of(block: bytes) -> bytes:
    return hashlib.sha256(block).digest()


def split_into_blocks(data: bytes) -> list[bytes]:
    return [data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES)]


def read_blocks(root: bytes, files: Iterable[tuple[FileEntry, bytes]]) -> Iterator[bytes]:
    """Yields the blocks of files, each of which comes with its path from `root`.

    Raises OSError with that path, also if a file no longer matches its entry.
    """
    shared = bytearray()
    for entry, path in files:
        is_small = entry.size < _SMALL_BYTES
        if shared and (not is_small or len(shared) + entry.size > BLOCK_BYTES):
            yield bytes(shared)
            shared.clear()
        try:
            for part in _read_parts(root + b"/" + path, entry):
                if is_small:
                    shared += part
                else:
                    yield part
        except OSError as error:
            raise OSError(error.errno, error.strerror, path) from None
        if shared and zlib.crc32(entry.name) % _SMALL_BYTES < entry.size + _BYTES_PER_FILE:
            yield bytes(shared)
            shared.clear()
    if shared:
        yield bytes(shared)


def _read_parts(path: bytes, entry: FileEntry) -> Iterator[bytes]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # the file may have become a named pipe
    try:
        unread = entry.size
        while unread and (part := os.read(descriptor, min(unread, BLOCK_BYTES))):
            unread -= len(part)
            yield part
        if unread or not entry.matches(os.fstat(descriptor)):
            raise OSError(errno.EBUSY, "it changed while it was read")
    finally:
        os.close(descriptor)


class BlockStream:
    """Hands out the contents of files, one after another, from their blocks."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._rest = memoryview(b"")
        self._unread = 0

    def write_file(self, descriptor: int, entry: FileEntry) -> None:
        """Writes the next file, with its mode and time. After an OSError, `skip_file` leads to the file after it."""
        while part := self._next_part():
            write_all(descriptor, part)
        os.fchmod(descriptor, entry.mode & 0o777)
        os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))

    def begin_file(self, entry: FileEntry) -> None:
        self._unread = entry.size

    def skip_file(self) -> None:
        while self._next_part():
            pass

    def _next_part(self) -> memoryview:
        while self._unread and not self._rest:
            if (block := next(self._blocks, None)) is None:
                raise EOFError("the contents end before the files do")
            self._rest = memoryview(block)
        part, self._rest = self._rest[: self._unread], self._rest[self._unread :]
        self._unread -= len(part)
        return part
