"""`Manifest` lists what one snapshot holds, and `Tree` is what several snapshots give together. No I/O."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

from ..model.plain import PlainValue
from .blocks import FileEntry
from .paths import lineage, parent_of

type Layers = Sequence[Sequence[bytes]]
"""Snapshots, each as the digests of its manifest. Later ones win."""


def folder_mode_in_copy(mode: int) -> int:
    return mode & 0o775 | 0o700


class Manifest(PlainValue):
    """What a snapshot holds, by name.

    `files` has the `row` of each `FileEntry`, and `ctimes` their times of change, which 0.19.0 did not store. `folders`
    has [name, mode, mtime_ns], and `links` [name, target]. `removed` are names that earlier layers have, and lose.
    """

    files: Sequence[Sequence[Any]] = ()
    ctimes: Sequence[int] = ()
    blocks: Sequence[bytes] = ()
    folders: Sequence[Sequence[Any]] = ()
    links: Sequence[Sequence[bytes]] = ()
    removed: Sequence[bytes] = ()

    @property
    def entries(self) -> list[FileEntry]:
        ctimes = self.ctimes or itertools.repeat(0)
        return [FileEntry._make((*row, ctime_ns)) for row, ctime_ns in zip(self.files, ctimes, strict=False)]


class Tree:
    """The files, links and folders that a copy receives. The parent of each name is among the `folders`."""

    def __init__(self, manifests: Iterable[Manifest]) -> None:
        self.layers: list[list[FileEntry]] = []
        """The files of each manifest, also those that a later one hides."""
        self.files: dict[bytes, FileEntry] = {}
        self.links: dict[bytes, bytes] = {}
        self.folders: dict[bytes, tuple[int, int] | None] = {}
        """The mode and the modification time of each folder, if a manifest has them."""
        for manifest in manifests:
            self._lay_over(manifest)

    def __contains__(self, name: bytes) -> bool:
        return name in self.files or name in self.links or name in self.folders

    def _lay_over(self, manifest: Manifest) -> None:
        self.layers.append(manifest.entries)
        files = {entry.name: entry for entry in self.layers[-1]}
        folders: dict[bytes, tuple[int, int] | None] = {name: (mode, time) for name, mode, time in manifest.folders}
        links = {name: target for name, target in manifest.links}  # noqa: C416 - a row is no pair for the type checker
        for parent in {*map(parent_of, (*files, *links, *folders))}.difference(folders):
            for name in lineage(parent):
                folders.setdefault(name, self.folders.get(name))
        links = {name: target for name, target in links.items() if name not in folders}

        gone = {name for name in (*manifest.removed, *files, *links) if name in self.folders} - folders.keys()
        for table in self.files, self.links, self.folders:
            inside = [name for name in table if not gone.isdisjoint(lineage(name))] if gone else []
            for name in (*manifest.removed, *files, *links, *folders, *inside) if table else ():
                table.pop(name, None)
        self.files |= files
        self.links |= links
        self.folders |= folders
