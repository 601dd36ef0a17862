"""`RemovedFiles`: keeps what a job has deleted in `.shoal-removed/ID/`, from where the user can take it back."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os

from .home_folder import HomeFolder, is_folder, status_at
from .paths import REMOVED_FOLDER, lineage, parent_of


class RemovedFiles:
    """Moves names of `home` away. `tag` is the ID. The caller must hold the lock for saving."""

    def __init__(self, home: HomeFolder, tag: str) -> None:
        self._home = home
        self._tag = tag.encode()
        self.names: list[bytes] = []
        self.folders: dict[bytes, None] = {}
        """The paths of the folders `.shoal-removed/ID` that hold the `names`."""
        self.changed_folders: set[bytes] = set()
        """The paths of the folders with new entries, which a power cut could undo."""

    def take(self, name: bytes) -> None:
        """Moves a file, link or folder. One on another disk stays on that disk. Raises OSError."""
        path = self._home.path(name)
        for top in self._home.root, *map(self._home.path, lineage(parent_of(name))), os.path.dirname(path):
            if os.stat(top).st_dev != os.stat(os.path.dirname(path)).st_dev:
                continue
            try:
                self._move(name, path, top + b"/" + REMOVED_FOLDER)
            except OSError as error:
                if error.errno != errno.EXDEV:  # Two mounts of one disk count as different.
                    raise
            else:
                return
        raise OSError(errno.EXDEV, "it cannot be moved away")

    def _move(self, name: bytes, path: bytes, removed: bytes) -> None:
        if not self._try_make_folder(removed):
            raise NotADirectoryError(errno.ENOTDIR, f"{os.fsdecode(removed)} is not a folder")
        with contextlib.suppress(FileExistsError), open(removed + b"/.gitignore", "xb") as file:
            file.write(b"*\n")
        for number in itertools.count(1):  # An earlier attempt may have deleted the same name.
            folder = removed + b"/" + self._tag + (b"-%d" % number if number > 1 else b"")
            parents = folder, *(folder + b"/" + parent for parent in lineage(parent_of(name)))
            if all(map(self._try_make_folder, parents)) and status_at(folder + b"/" + name) is None:
                os.rename(path, folder + b"/" + name)
                self.names.append(name)
                self.folders[folder] = None
                self.changed_folders.add(parents[-1])
                return

    def _try_make_folder(self, path: bytes) -> bool:
        if (status := status_at(path)) is not None:
            return is_folder(status)
        os.mkdir(path, 0o700)  # The files may come from a folder that was closed to others.
        self.changed_folders.add(os.path.dirname(path))
        return True
