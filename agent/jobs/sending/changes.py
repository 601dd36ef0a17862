"""Compares the user's folder with a snapshot, for the attempts and jobs that start after it was taken."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence

from ..model.spec import FileSet
from .block_store import BlockStore
from .blocks import FileEntry, mtime_of
from .home_folder import HomeFolder
from .manifest import Manifest, Tree
from .received import Received
from .snapshot import FileChoice
from .storing import explaining_errors, store_snapshot


def snapshot_of_changes(
    store: BlockStore, home: HomeFolder, names: Iterable[bytes], base: Tree, *, is_durable: bool
) -> list[bytes]:
    """Stores a layer that gives these names of `base` their present state at home. Raises ShoalError.

    Returns the digests of its manifest, or [] if `base` needs no change.
    """
    files: list[FileEntry] = []
    folders: list[tuple[bytes, int, int]] = []
    links: list[tuple[bytes, bytes]] = []
    removed: list[bytes] = []
    with explaining_errors():
        for name in sorted(names):
            status = home.status(name)
            kind = stat.S_IFMT(status.st_mode) if status else None
            if status and kind == stat.S_IFREG:
                if name not in base.files or not base.files[name].matches(status):
                    files.append(FileEntry.of(name, status))
            elif status and kind == stat.S_IFDIR:
                folders.append((name, status.st_mode & 0o777, mtime_of(status)))
            elif kind == stat.S_IFLNK:
                links.append((name, home.target_in_copy(name)))
            elif name in base and not os.path.lexists(home.path(name)):
                removed.append(name)
        if not (files or folders or links or removed):
            return []
        # A file that vanishes before it is read must not show its older version.
        removed += (entry.name for entry in files if entry.name in base)
        manifest = Manifest(folders=folders, links=links, removed=removed)
        return store_snapshot(store, home, files, manifest, is_durable=is_durable)


def names_changed_since(files: FileSet, task_values: Sequence[bytes]) -> list[bytes]:
    """Returns the files and links that a new snapshot would have otherwise than the job's. Raises ShoalError."""
    received = Received([files.manifest], BlockStore())
    selection = FileChoice(files, task_values).selection
    home, sent = HomeFolder(files.roots, files.places), received.tree

    def has_changed(name: bytes) -> bool:
        if name in sent.files and name in selection.files:
            now, then = selection.files[name], sent.files[name]
            return now != then and (now.mode != then.mode or not received.has_contents(name, home.path(name)))
        return name not in sent.links or sent.links[name] != selection.links.get(name)

    return sorted(filter(has_changed, {*sent.files, *sent.links, *selection.files, *selection.links}))
