"""`BlockStore`: the user's blocks on this machine, each in a file that is named after its SHA-256.

A block expires a week after its last use, unless a *pin* refers to it. A pin is a file with the map `{"layers": [..]}`:
for each snapshot, the digests of its manifest. `jobs/QUEUE/JOB/*.pin` count as long as they exist, and `held/*.pin` as
long as a process locks them.

A power cut may tear a block, so each is read and checked once after a boot. The fraction of a second in its
modification time says in which boot that was. Any later write to the file undoes this mark.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import glob
import os
import re
import time
import zlib
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import BinaryIO, ClassVar

from ...errors import BadFrame
from ...protocol.frames import decode, pack_fields
from ..system import processes, state_dirs
from .blocks import digest_of
from .manifest import Manifest

UNUSED_SECONDS = 7 * 86400
PIN_SUFFIX = ".pin"
CACHE_SUFFIX = ".digests"
_CLEANUP_INTERVAL_SECONDS = 86400
# A block's time of last use is renewed only if it is older than this.
_USE_PRECISION_SECONDS = 3600
_BLOCK_OR_CACHE_NAME = re.compile(rf"[0-9a-f]{{64}}({re.escape(CACHE_SUFFIX)})?")


def write_whole_file(path: str, data: bytes, *, is_durable: bool) -> None:
    """Replaces a file in one step, so that no reader sees a part of it. Raises OSError."""
    temporary = f"{path}.{os.urandom(4).hex()}.part"
    try:
        with open(temporary, "xb") as file:
            file.write(data)
            if is_durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise


@functools.cache
def _mark_of_boot() -> int:
    """Returns a number of nanoseconds that stands for this boot, or for this process if the system names no boot."""
    return zlib.crc32(processes.read_proc_file("sys", "kernel/random/boot_id") or os.urandom(8)) % 10**9


def _mark_as_used_and_whole(path: str) -> None:
    time_ns = int(time.time()) * 10**9 + _mark_of_boot()
    os.utime(path, ns=(time_ns, time_ns))


class BlockStore:
    """The store in the user's state directory. Any number of processes may use it at once.

    With `annex`, new blocks go into that folder instead, so that they can be deleted whatever else uses the store.
    """

    _held_pin: ClassVar[BinaryIO | None] = None

    def __init__(self, annex: str = "") -> None:
        self.directory: str = os.path.join(state_dirs.user_state_directory(), "files")
        self.annex: str = annex
        self._added: list[str] = []

    def _new_path(self, digest: bytes) -> str:
        return f"{self.annex or self.directory}/{digest.hex()}"

    def path(self, digest: bytes) -> str:
        path = self._new_path(digest)
        return f"{self.directory}/{digest.hex()}" if self.annex and not os.path.exists(path) else path

    def read(self, digest: bytes) -> bytes:
        with open(self.path(digest), "rb") as file:
            return file.read()

    def read_manifest(self, digests: Iterable[bytes]) -> Manifest:
        """Raises OSError, and BadFrame if the manifest is damaged."""
        return Manifest.from_map(decode(b"".join(map(self.read, digests))))

    def has(self, digest: bytes, *, is_durable: bool = False) -> bool:
        """Returns True if the block is stored whole, and then marks it as used. With `is_durable`, flushes it."""
        path = self._new_path(digest)
        with contextlib.suppress(OSError):
            used_s, mark = divmod(os.stat(path).st_mtime_ns, 10**9)
            if mark != _mark_of_boot() and digest_of(self.read(digest)) != digest:
                return False
            if mark != _mark_of_boot() or abs(time.time() - used_s) > _USE_PRECISION_SECONDS:
                _mark_as_used_and_whole(path)
            if is_durable:
                with open(path, "rb", buffering=0) as file:
                    os.fsync(file.fileno())
            return True
        return False

    def add(self, block: bytes, digest: bytes | None = None, *, is_durable: bool = False) -> bytes:
        """Stores a block, and returns its digest. Raises OSError."""
        digest = digest or digest_of(block)
        if not self.has(digest, is_durable=is_durable):
            write_whole_file(path := self._new_path(digest), block, is_durable=is_durable)
            self._added.append(path)
            _mark_as_used_and_whole(path)
        return digest

    @contextlib.contextmanager
    def _locked(self, operation: int) -> Generator[None]:
        state_dirs.make_private_directory(self.directory)
        with open(f"{self.directory}/using.lock", "a+b") as lock:
            fcntl.flock(lock, operation)
            yield

    def in_use(self) -> contextlib.AbstractContextManager[None]:
        """Keeps `remove_unpinned` away from blocks that are not pinned yet, or are being copied. Raises OSError."""
        return self._locked(fcntl.LOCK_SH)

    def remove_unpinned(self) -> int:
        """Does what `remove_unused` does, also to recent blocks. Raises BlockingIOError while the store is in use."""
        with self._locked(fcntl.LOCK_EX | fcntl.LOCK_NB):
            return self.remove_unused(0)

    @contextlib.contextmanager
    def adding(self) -> Generator[None]:
        """Prepares the store for `add`. If a disk fills up, the new blocks go again, so that it does not stay full."""
        state_dirs.make_private_directory(self.annex or self.directory)
        self._remove_unused_daily()
        self._added = []
        try:
            with self.in_use():
                yield
        except OSError as error:
            for path in self._added if error.errno in (errno.ENOSPC, errno.EDQUOT) else ():
                with contextlib.suppress(OSError):
                    os.unlink(path)
            raise

    def hold(self, manifest: Sequence[bytes]) -> None:
        """Pins a snapshot until this process ends, or holds another. Raises OSError."""
        state_dirs.make_private_directory(folder := f"{self.directory}/held")
        self._remove_released_pins()
        path = f"{folder}/{os.urandom(8).hex()}"
        file = open(path, "xb", buffering=0)  # noqa: SIM115 - the lock lasts while it is open
        earlier, BlockStore._held_pin = BlockStore._held_pin, file
        if earlier is not None:
            earlier.close()
        state_dirs.try_lock(file.fileno())
        file.write(pack_fields({"layers": [manifest]}))
        os.rename(path, path + PIN_SUFFIX)

    def _find(self, pattern: str) -> list[str]:
        return glob.glob(f"{glob.escape(self.directory)}/{pattern}")

    def _remove_released_pins(self) -> None:
        for pin in self._find(f"held/*{PIN_SUFFIX}"):
            with contextlib.suppress(OSError), open(pin, "r+b") as file:
                if state_dirs.try_lock(file.fileno()):
                    os.unlink(pin)

    def _pinned_digests(self) -> Iterator[bytes]:
        self._remove_released_pins()
        layers: set[tuple[bytes, ...]] = set()
        for pin in (*self._find(f"jobs/*/*/*{PIN_SUFFIX}"), *self._find(f"held/*{PIN_SUFFIX}")):
            with contextlib.suppress(FileNotFoundError, BadFrame), open(pin, "rb") as file:
                layers.update(map(tuple, decode(file.read())["layers"]))
        for layer in layers:
            with contextlib.suppress(FileNotFoundError, BadFrame):
                yield from (*layer, *self.read_manifest(layer).blocks)

    def _remove_unused_daily(self) -> None:
        stamp = f"{self.directory}/cleaned"
        with contextlib.suppress(FileNotFoundError):
            if abs(time.time() - os.stat(stamp).st_mtime) < _CLEANUP_INTERVAL_SECONDS:
                return
        with contextlib.suppress(OSError):
            self.remove_unused()
            write_whole_file(stamp, b"", is_durable=False)

    def remove_unused(self, unused_s: float = UNUSED_SECONDS) -> int:
        """Deletes the unpinned blocks that were not used for that long, and returns their size.

        Raises OSError, and deletes none, if a pin cannot be read.
        """
        pinned = {digest.hex() for digest in self._pinned_digests()}
        freed = 0
        for name in state_dirs.list_directory(self.directory):
            is_leftover = name.endswith(".part")
            if is_leftover or (_BLOCK_OR_CACHE_NAME.fullmatch(name) and name not in pinned):
                with contextlib.suppress(OSError):
                    status = os.stat(path := f"{self.directory}/{name}")
                    if int(status.st_mtime) <= time.time() - (_USE_PRECISION_SECONDS if is_leftover else unused_s):
                        os.unlink(path)
                        freed += status.st_size
        return freed
