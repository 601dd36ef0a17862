"""Reads the files of a snapshot into the block store, except those whose blocks are known to be there.

For each of the user's folders, a file `HASH.digests` in the store maps groups of files to their blocks. A group's key
covers each file's name, inode, size and times, so any write makes it a new group.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import stat
import time
import zlib
from collections.abc import Generator, Iterable, Iterator, Sequence

from ...errors import BadFrame, ShoalError, UsageError
from ...protocol.frames import decode, pack_fields
from ..system import state_dirs
from .block_store import CACHE_SUFFIX, BlockStore, write_whole_file
from .blocks import (
    FileEntry,
    changed_while_read,
    digest_of,
    group_files,
    open_to_read,
    read_parts,
    split_into_blocks,
)
from .home_folder import HomeFolder
from .manifest import Manifest

# Hashing and writing release the GIL, so a few threads keep up with the reading.
_THREADS = 4
_REREADS = 3
_MAX_CACHED_GROUPS = 20_000
# For this long after a write, another may leave a file's times as they are: a tick of the kernel's clock, or two
# seconds on a file system that stores no fractions.
_TICK_NS, _COARSE_TICK_NS = 20_000_000, 2 * 10**9


@contextlib.contextmanager
def explaining_errors() -> Generator[None]:
    """Turns an OSError into a ShoalError that names the user's file, or else the store."""
    try:
        yield
    except OSError as error:
        store = BlockStore().directory
        path = os.fsdecode(error.filename or store)
        if path.startswith(store):
            raise ShoalError(f"cannot keep a copy of the files to send in {store}: {error.strerror}") from None
        raise UsageError(f"cannot send {path}: {error.strerror}") from None


def store_snapshot(
    store: BlockStore, home: HomeFolder, files: Iterable[FileEntry], manifest: Manifest, *, is_durable: bool
) -> list[bytes]:
    """Stores the files, and `manifest` completed with them. Returns the digests of that manifest. Raises OSError."""
    add = functools.partial(store.add, is_durable=is_durable)
    groups = [*map(_Group, group_files(sorted(files)))]
    with store.adding():
        cache = _DigestCache(store, home.root)
        unknown = [group for group in groups if not cache.look_up(group, is_durable=is_durable)]
        if unknown:
            from concurrent.futures import ThreadPoolExecutor  # slow to import, and every job queue loads this module

            with ThreadPoolExecutor(_THREADS) as threads:
                blocks = (block for group in unknown for block in group.read(home))
                digests = iter([*threads.map(add, blocks, buffersize=2 * _THREADS)])
            for group in unknown:
                group.take_digests(digests)
            cache.save(groups)
        entries = [entry for group in groups for entry in group.files]
        manifest = manifest.replace(
            files=[entry.row for entry in entries],
            ctimes=[entry.ctime_ns for entry in entries],
            blocks=[digest for group in groups for digest in group.digests],
        )
        own_digests = [*map(add, split_into_blocks(pack_fields(manifest.to_map())))]
    if is_durable:
        state_dirs.sync_directory(store.directory)
    return own_digests


class _Group:
    """Files with blocks of their own. After `read`, `files` has them as they were then, without those that vanished."""

    def __init__(self, files: list[FileEntry]) -> None:
        self.files: list[FileEntry] = files
        self.digests: Sequence[bytes] = ()
        self._block_count = 0
        self._first_good_block = 0

    @property
    def key(self) -> str:
        return digest_of(pack_fields({"files": self.files})).hex()

    def read(self, home: HomeFolder) -> Iterator[bytes]:
        """Yields the group's blocks, perhaps after those of a read that a change has spoiled. Raises OSError."""
        listed = self.files
        self.files = []
        shared: list[bytes] = []
        for name in (entry.name for entry in listed):
            for _ in range(1 + _REREADS):
                reading = _FileReading(name, home.path(name))
                if len(listed) == 1:
                    self._first_good_block = self._block_count
                    yield from self._counted(reading.parts())
                    parts = []
                else:
                    parts = [*reading.parts()]
                if not reading.is_spoiled:
                    break
            else:
                raise changed_while_read(name)
            if reading.entry is not None:
                self.files.append(reading.entry)
                shared += parts
        yield from self._counted(split_into_blocks(b"".join(shared)))

    def _counted(self, blocks: Iterable[bytes]) -> Iterator[bytes]:
        for block in blocks:
            self._block_count += 1
            yield block

    def take_digests(self, digests: Iterator[bytes]) -> None:
        """Consumes the digests of all that `read` has yielded."""
        self.digests = [*itertools.islice(digests, self._block_count)][self._first_good_block :]


class _FileReading:
    """One try to read a file up to its size at opening. `entry` stays None if the file has vanished."""

    def __init__(self, name: bytes, path: bytes) -> None:
        self._name = name
        self._path = path
        self.entry: FileEntry | None = None
        self.is_spoiled = False

    def parts(self) -> Iterator[bytes]:
        try:
            with open(open_to_read(self._path), "rb", buffering=0) as file:
                yield from self._read(file.fileno())
        except FileNotFoundError, NotADirectoryError:
            return
        except OSError as error:
            raise OSError(error.errno, error.strerror, self._name) from None

    def _read(self, descriptor: int) -> Iterator[bytes]:
        if not stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
            return
        entry = FileEntry.of(self._name, status)
        is_settled = time.time_ns() - entry.ctime_ns > (_TICK_NS if entry.ctime_ns % 10**9 else _COARSE_TICK_NS)
        size = checksum = 0
        for part in read_parts(descriptor, entry.size):
            size, checksum = size + len(part), zlib.crc32(part, checksum)
            yield part
        if size < entry.size:
            self.is_spoiled = True
        elif not entry.matches(os.fstat(descriptor)):  # A file that has only grown still begins with what was read.
            again = functools.reduce(lambda crc, part: zlib.crc32(part, crc), read_parts(descriptor, size), 0)
            self.is_spoiled = again != checksum
        self.entry = entry if is_settled else entry._replace(ctime_ns=0)


class _DigestCache:
    """The blocks of the groups that were last read from one folder. A store with an annex has none."""

    def __init__(self, store: BlockStore, root: bytes) -> None:
        self._store = store
        self._path = f"{store.directory}/{digest_of(root).hex()}{CACHE_SUFFIX}"
        self._digests: dict[str, Sequence[bytes]] = {}
        if not store.annex:
            with contextlib.suppress(OSError, BadFrame), open(self._path, "rb") as file:
                checksum, packed = file.read(32), file.read()
                self._digests = decode(packed) if checksum == digest_of(packed) else {}

    def look_up(self, group: _Group, *, is_durable: bool) -> bool:
        """Gives a group its digests, and returns True, if they are known and their blocks are stored."""
        digests = self._digests.get(group.key)
        if digests is None or not all(self._store.has(digest, is_durable=is_durable) for digest in digests):
            return False
        group.digests = digests
        return True

    def save(self, groups: Iterable[_Group]) -> None:
        if self._store.annex:
            return
        fresh = {group.key: group.digests for group in groups if all(entry.ctime_ns for entry in group.files)}
        older = [(key, digests) for key, digests in self._digests.items() if key not in fresh]
        packed = pack_fields(fresh | dict(older[: max(0, _MAX_CACHED_GROUPS - len(fresh))]))
        with contextlib.suppress(OSError):
            write_whole_file(self._path, digest_of(packed) + packed, is_durable=False)
