"""`HomeFolder`: finds the names of a job's copy in the user's folder."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence

from .paths import lineage, name_of, parent_of, relative_target, strip_root


def status_at(path: bytes) -> os.stat_result | None:
    """Returns the status of a path itself, also if it is a link; or None if there is nothing. Raises OSError."""
    try:
        return os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return None


def is_folder(status: os.stat_result | None) -> bool:
    return status is not None and stat.S_ISDIR(status.st_mode)


class HomeFolder:
    """The folder with the absolute paths `roots`. `places` are those of `FileSet`: the only links that it follows."""

    def __init__(self, roots: Sequence[bytes], places: Mapping[bytes, bytes] | None) -> None:
        self.roots: Sequence[bytes] = roots
        self.root: bytes = roots[0]
        self.places: Mapping[bytes, bytes] = {} if places is None else places
        self._folders = {b""}

    def _place_of(self, name: bytes) -> bytes:
        return next((each for each in reversed(lineage(name)) if each in self.places), b"") if self.places else b""

    def path(self, name: bytes) -> bytes:
        place = self._place_of(name)
        return self.places[place] + name[len(place) :] if place else self.root + b"/" + name

    def status(self, name: bytes) -> os.stat_result | None:
        """Returns the status of a name, or None if there is nothing, or a link on the way. Raises OSError."""
        for folder in () if parent_of(name) in self._folders else lineage(parent_of(name)):
            if not is_folder(status_at(self.path(folder))):
                return None
            self._folders.add(folder)
        return status_at(self.path(name))

    def read_link(self, name: bytes) -> bytes | None:
        path = self.path(name)
        return os.readlink(path) if os.path.islink(path) else None

    def target_in_copy(self, link: bytes) -> bytes:
        """Returns a link's target: relative if it is in the folder, so that it leads to the copy, or else absolute."""
        path = self.path(link)
        target = os.readlink(path)
        written = os.path.normpath(os.path.join(os.path.realpath(os.path.dirname(path)), target))
        real = os.path.realpath(path)
        for name in name_of(os.path.join(parent_of(link), target), *self.roots), *map(self._name_at, (written, real)):
            if name is not None and os.path.realpath(self.path(name)) == real:
                return relative_target(link, name)
        return written if os.path.realpath(written) == real else real

    def _name_at(self, path: bytes) -> bytes | None:
        for place, real in self.places.items():
            if (rest := strip_root(path, [real])) is not None:
                return os.path.normpath(os.path.join(place, rest))
        return name_of(path, *self.roots)

    def target_at_home(self, link: bytes, target: bytes) -> bytes:
        """Returns the target for a link that has the relative `target` in the copy."""
        name = os.path.normpath(os.path.join(parent_of(link), target))
        if self._place_of(link) in (b"", self._place_of(name)):
            return target
        return os.path.relpath(os.path.join(self.roots[-1], name), os.path.dirname(self.path(link)))
