"""`BlockStore`: the user's blocks on this machine, each in a file that is named after its SHA-256.

A block expires a week after its last use, unless a *pin* refers to it. A pin is a file `jobs/QUEUE/JOB/*.pin` in the
store, with the map `{"layers": [...]}`: for each snapshot, the digests of its manifest.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import time
from collections.abc import Generator, Iterable, Sequence
from typing import Any

from ...errors import BadFrame
from ...protocol.frames import decode
from ..model.plain import PlainValue
from ..system import state_dirs
from .blocks import FileEntry, digest_of

UNUSED_SECONDS = 7 * 86400
PIN_SUFFIX = ".pin"
_CLEANUP_INTERVAL_SECONDS = 86400


class Manifest(PlainValue):
    """What a snapshot holds, by name.

    `files` has the fields of each `FileEntry`, `folders` [name, mode, mtime_ns], and `links` [name, target]. `sources`
    maps a file's name to the name from which it was read, if the two differ.
    """

    files: Sequence[Sequence[Any]]
    blocks: Sequence[bytes]
    folders: Sequence[Sequence[Any]] = ()
    links: Sequence[Sequence[bytes]] = ()
    sources: dict[bytes, bytes] | None = None

    @property
    def entries(self) -> list[FileEntry]:
        return [*map(FileEntry._make, self.files)]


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


class BlockStore:
    """The store in the user's state directory. Any number of processes may use it at once."""

    def __init__(self) -> None:
        self.directory: str = os.path.join(state_dirs.user_state_directory(), "files")
        self._added: list[str] = []

    def _path(self, digest: bytes) -> str:
        return f"{self.directory}/{digest.hex()}"

    def read(self, digest: bytes) -> bytes:
        with open(self._path(digest), "rb") as file:
            return file.read()

    def read_manifest(self, digests: Iterable[bytes]) -> Manifest:
        """Raises OSError, and BadFrame if the manifest is damaged."""
        return Manifest.from_map(decode(b"".join(map(self.read, digests))))

    def has(self, digest: bytes) -> bool:
        """Returns True if the block is stored, and then marks it as used. A power cut may have torn it."""
        with contextlib.suppress(OSError):
            os.utime(self._path(digest))
            return digest_of(self.read(digest)) == digest
        return False

    def add(self, block: bytes, digest: bytes | None = None, *, is_durable: bool = False) -> bytes:
        """Stores a block, and returns its digest. Raises OSError."""
        digest = digest or digest_of(block)
        path = self._path(digest)
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            os.utime(path)
            if file.read() == block:
                if is_durable:
                    os.fsync(file.fileno())
                return digest
        write_whole_file(path, block, is_durable=is_durable)
        self._added.append(path)
        return digest

    @contextlib.contextmanager
    def adding(self) -> Generator[None]:
        """Prepares the store for `add`. If a disk fills up, the new blocks go again, so that it does not stay full."""
        state_dirs.make_private_directory(self.directory)
        self._remove_unused_daily()
        self._added = []
        try:
            yield
        except OSError as error:
            for path in self._added if error.errno in (errno.ENOSPC, errno.EDQUOT) else ():
                with contextlib.suppress(OSError):
                    os.unlink(path)
            raise

    def _remove_unused_daily(self) -> None:
        stamp = f"{self.directory}/cleaned"
        with contextlib.suppress(FileNotFoundError):
            if abs(time.time() - os.stat(stamp).st_mtime) < _CLEANUP_INTERVAL_SECONDS:
                return
        with contextlib.suppress(OSError):
            self.remove_unused()
            write_whole_file(stamp, b"", is_durable=False)

    def remove_unused(self) -> None:
        """Deletes the expired blocks. Raises OSError, and deletes none, if a pin cannot be read."""
        pinned: set[str] = set()
        for pin in glob.glob(f"{glob.escape(self.directory)}/jobs/*/*/*{PIN_SUFFIX}"):
            with contextlib.suppress(FileNotFoundError, BadFrame), open(pin, "rb") as file:
                for layer in decode(file.read())["layers"]:
                    pinned.update(digest.hex() for digest in (*layer, *self.read_manifest(layer).blocks))
        with os.scandir(self.directory) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):
                    if entry.name not in pinned and entry.stat().st_mtime < time.time() - UNUSED_SECONDS:
                        os.unlink(entry)
