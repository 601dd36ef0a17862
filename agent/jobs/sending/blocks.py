"""Cuts the contents of files into blocks, and joins them again.

The blocks of a list of files, put together, are the files' contents in their order. A large file has blocks of its
own. Small files share blocks, because a stored file for each would cost more than the transfer. Where such a block ends
depends on one file alone, so that an edit changes few blocks.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import struct
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from ..system.events import write_all

BLOCK_BYTES = 1 << 20
# The size below which files share a block, and the average size of such a block.
SMALL_BYTES = 128 << 10
# The size that counts for an empty file, so that a block has a few hundred files at most.
_BYTES_PER_FILE = 512
# The times that file systems and msgpack can hold: from 1901 to 2262.
_POSSIBLE_NS = range(-(1 << 31) * 10**9, 1 << 63)
# The request of ioctl_ficlonerange(2).
_FICLONERANGE = 0x4020940D

type Block = bytes | str
"""The contents of a block, or the path of a file that has them."""


def mtime_of(status: os.stat_result) -> int:
    """Returns the modification time in nanoseconds, or the nearest one that can be sent and set."""
    time_ns = status.st_mtime_ns
    return time_ns if time_ns in _POSSIBLE_NS else min(max(time_ns, _POSSIBLE_NS[0]), _POSSIBLE_NS[-1])


class FileEntry(NamedTuple):
    """A file as it was read. `ctime_ns` is 0 if only its contents can tell whether it has changed since."""

    name: bytes
    mode: int
    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int = 0

    @classmethod
    def of(cls, name: bytes, status: os.stat_result) -> FileEntry:
        return cls(name, status.st_mode & 0o777, status.st_ino, status.st_size, mtime_of(status), status.st_ctime_ns)

    @property
    def row(self) -> tuple[Any, ...]:
        """The fields that every release stores and sends."""
        return self[:5]

    def matches(self, status: os.stat_result) -> bool:
        """Returns True if the file with this status is surely still the one that was read."""
        return self == FileEntry.of(self.name, status)


def digest_of(block: bytes) -> bytes:
    return hashlib.sha256(block).digest()


def split_into_blocks(data: bytes) -> list[bytes]:
    return [data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES)]


def group_files(files: Iterable[FileEntry]) -> Iterator[list[FileEntry]]:
    """Yields the files in groups that have blocks of their own: a large file, or the small ones of one block."""
    group: list[FileEntry] = []
    size = 0
    for entry in files:
        if group and (entry.size >= SMALL_BYTES or size + entry.size > BLOCK_BYTES):
            yield group
            group, size = [], 0
        group.append(entry)
        size += entry.size
        if zlib.crc32(entry.name) % SMALL_BYTES < entry.size + _BYTES_PER_FILE:  # This holds for every large file.
            yield group
            group, size = [], 0
    if group:
        yield group


def open_to_read(path: bytes) -> int:
    return os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # the file may have become a named pipe


def read_parts(descriptor: int, size: int) -> Iterator[bytes]:
    """Yields the first `size` bytes of a file, or as many as it has, in parts no larger than a block."""
    offset = 0
    while offset < size and (part := os.pread(descriptor, min(size - offset, BLOCK_BYTES), offset)):
        offset += len(part)
        yield part


def changed_while_read(name: bytes) -> OSError:
    return OSError(errno.EBUSY, "it changed while it was read", name)


def read_blocks(root: bytes, files: Iterable[FileEntry]) -> Iterator[bytes]:
    """Yields the blocks of files in `root`. Raises OSError with a file's name, also if that no longer matches."""

    def read(entry: FileEntry) -> Iterator[bytes]:
        try:
            with open(open_to_read(root + b"/" + entry.name), "rb", buffering=0) as file:
                yield from read_parts(file.fileno(), entry.size)
                if not entry.matches(os.fstat(file.fileno())):
                    raise changed_while_read(entry.name)
        except OSError as error:
            raise OSError(error.errno, error.strerror, entry.name) from None

    for group in group_files(files):
        parts = (part for entry in group for part in read(entry))
        yield from parts if len(group) == 1 else split_into_blocks(b"".join(parts))


class BlockStream:
    """Hands out the contents of files, one after another, from their blocks."""

    def __init__(self, blocks: Iterator[Block]) -> None:
        self._blocks = blocks
        self._rest = memoryview(b"")
        self._unread = 0

    def begin_file(self, entry: FileEntry) -> None:
        self._unread = entry.size

    def write_file(self, descriptor: int, entry: FileEntry, watch: Callable[[memoryview], None] | None = None) -> None:
        """Writes the next file, with its mode and time. After an OSError, `skip_file` leads to the file after it.

        `watch` is called with each part of the contents.
        """
        while self._unread:
            if part := self._next_part(None if watch else descriptor):
                write_all(descriptor, part)
                if watch:
                    watch(part)
        os.fchmod(descriptor, entry.mode & 0o777)
        os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))

    def skip_file(self) -> None:
        while self._unread:
            self._next_part(None)

    def _next_part(self, target: int | None) -> memoryview:
        """Returns more of the file, except what the kernel has copied to the descriptor `target`."""
        if not self._rest:
            if (block := next(self._blocks, None)) is None:
                raise EOFError("the contents end before the files do")
            self._rest = memoryview(self._load(block, target) if isinstance(block, str) else block)
        part, self._rest = self._rest[: self._unread], self._rest[self._unread :]
        self._unread -= len(part)
        return part

    def _load(self, path: str, target: int | None) -> bytes:
        with open(path, "rb", buffering=0) as file:
            if sys.platform == "linux" and target is not None and self._unread >= SMALL_BYTES:
                with contextlib.suppress(OSError):  # What the kernel does not copy is read and written.
                    self._unread -= _append_in_kernel(target, file.fileno(), self._unread)
            return file.readall()


def _append_in_kernel(target: int, source: int, most: int) -> int:
    """Copies up to `most` bytes, moves both files' offsets past them, and returns their number. Raises OSError.

    On Btrfs, XFS and ZFS, the files then share that space on the disk.
    """
    size = min(os.fstat(source).st_size, most)
    try:  # Portable builds of Python, such as uv's, lack `os.copy_file_range`.
        fcntl.ioctl(target, _FICLONERANGE, struct.pack("qQQQ", source, 0, size, os.lseek(target, 0, os.SEEK_CUR)))
    except OSError:
        return os.sendfile(target, source, None, size)
    os.lseek(source, size, os.SEEK_SET)
    os.lseek(target, size, os.SEEK_CUR)
    return size
