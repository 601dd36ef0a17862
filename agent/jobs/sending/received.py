"""`Received`: what one copy of a job was sent, and whether home still has the same."""

from __future__ import annotations

import bisect
import contextlib
import functools
import hashlib
import itertools
import os
import stat
from collections.abc import Iterator

from ...errors import BadFrame
from .block_store import BlockStore
from .blocks import FileEntry, open_to_read
from .home_folder import HomeFolder, status_at
from .manifest import Layers, Manifest, Tree


class Received:
    """The snapshots `layers`, which are read at the first question. What a lost one had counts as not received."""

    def __init__(self, layers: Layers, store: BlockStore) -> None:
        self._layers = layers
        self._store = store
        self._block_starts: dict[int, list[int]] = {}

    @functools.cached_property
    def _manifests(self) -> list[Manifest]:
        manifests: list[Manifest] = []
        for layer in self._layers:
            try:
                manifests.append(self._store.read_manifest(layer))
            except OSError, BadFrame:  # It may have hidden any name of the earlier ones.
                manifests = [Manifest()] * (len(manifests) + 1)
        return manifests

    @functools.cached_property
    def tree(self) -> Tree:
        return Tree(self._manifests)

    def is_unchanged(self, home: HomeFolder, name: bytes, status: os.stat_result) -> bool:
        """Returns True if the file or link with this status at home is what was received. Raises OSError."""
        if stat.S_ISLNK(status.st_mode):
            return self.tree.links.get(name) == home.target_in_copy(name)
        if not stat.S_ISREG(status.st_mode) or (entry := self.tree.files.get(name)) is None:
            return False
        if entry.matches(status):
            return True
        path = home.path(name)
        if status.st_size != entry.size or not self.has_contents(name, path):
            return False
        return (now := status_at(path)) is not None and FileEntry.of(name, status).matches(now)

    def has_contents(self, name: bytes, path: bytes) -> bool:
        """Returns True if the file at `path` holds what was received as the file `name`."""
        with contextlib.suppress(OSError, IndexError), open(open_to_read(path), "rb") as file:
            return all(file.read(len(part)) == part for part in self.contents(name)) and not file.read(1)
        return False

    def digest(self, name: bytes) -> bytes | None:
        """Returns the SHA-256 of a received file, or None if its blocks are lost."""
        digest = hashlib.sha256()
        with contextlib.suppress(OSError, IndexError):
            for part in self.contents(name):
                digest.update(part)
            return digest.digest()
        return None

    @functools.cached_property
    def _positions(self) -> dict[bytes, tuple[int, int]]:
        """The number of each file's layer, and the offset of its contents among that layer's."""
        return {
            entry.name: (number, offset)
            for number, entries in enumerate(self.tree.layers)
            for entry, offset in zip(entries, itertools.accumulate((e.size for e in entries), initial=0), strict=False)
        }

    def contents(self, name: bytes) -> Iterator[bytes]:
        number, offset = self._positions[name]
        end = offset + self.tree.files[name].size
        digests = self._manifests[number].blocks
        if number not in self._block_starts:
            sizes = (os.path.getsize(self._store.path(digest)) for digest in digests)
            self._block_starts[number] = [*itertools.accumulate(sizes, initial=0)]
        starts = self._block_starts[number]
        while offset < end:
            index = bisect.bisect_right(starts, offset) - 1
            with open(self._store.path(digests[index]), "rb", buffering=0) as block:
                yield os.pread(block.fileno(), min(end, starts[index + 1]) - offset, offset - starts[index])
            offset = starts[index + 1]
