"""Chooses the files, folders and links that a job takes from the user's folder."""

from __future__ import annotations

import contextlib
import os
import stat
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence

from ....capabilities.support.phrases import format_mb
from ...errors import UsageError
from ..system import state_dirs
from .blocks import FileEntry
from .databases import logs_of
from .generated import BYTECODE_FOLDER, environment_entries
from .git_rules import ignored_by_git
from .home_folder import HomeFolder, is_folder, status_at
from .paths import follow, is_private, is_shoals_own, lineage, name_of, parent_of
from .secrets import holds_secret

MAX_FILES = 50_000
MAX_UNNAMED_BYTES = 256 << 20

# A name with its status, or with None if it is left out.
type _Found = tuple[bytes, os.stat_result | None]


class Selection:
    """What the names of `--send` select at home. The constructor and the methods raise UsageError and OSError."""

    def __init__(self, home: HomeFolder, named: Sequence[bytes]) -> None:
        self._home = home
        self._named = set(named)
        self._own_state = name_of(os.fsencode(state_dirs.user_state_directory()), *home.roots)
        self._fetched_bytes = 0
        self.files: dict[bytes, FileEntry] = {}
        self.folders: dict[bytes, os.stat_result] = {}
        self.links: dict[bytes, bytes] = {}
        self.left_out: set[bytes] = set()
        if b"." in self._named:
            self._add_whole_folder()
        for name in sorted(self._named - {b"."}):
            status = os.stat(home.path(name))
            if not (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
                raise UsageError(f"--send {os.fsdecode(name)} is neither a file nor a folder")
            self.add_folders_up_to(parent_of(name))
            self._add(self._walk(name, status))

    def has(self, name: bytes) -> bool:
        """Returns True if a name exists in the job's copy."""
        if name == b".":
            return bool(self._named)
        return name in self.files or name in self.folders or not self.links.keys().isdisjoint(lineage(name))

    def _add_whole_folder(self) -> None:
        if name_of(os.path.realpath(os.path.expanduser(b"~")), self._home.roots[-1]) is not None:
            raise UsageError("--send . would send your whole home", hint="change to your project, or name the files")
        self._add(self._walk_folder(b"", ignored_by_git(self._home.root)))
        if sum(entry.size for entry in self.files.values()) > MAX_UNNAMED_BYTES:
            sizes = Counter[bytes]()
            for name, entry in self.files.items():
                sizes[name.partition(b"/")[0]] += entry.size
            largest = ", ".join(f"{os.fsdecode(name)} ({format_mb(size >> 20)})" for name, size in sizes.most_common(3))
            hint = "list large data in .gitignore, or name it in a --send of its own"
            raise UsageError(f"--send . has over {MAX_UNNAMED_BYTES >> 20}MiB; the largest are {largest}", hint=hint)

    def add_folders_up_to(self, name: bytes) -> None:
        """Adds the folders on the way to a name, and that name, as far as home has them; but nothing in them."""
        for folder in lineage(name):
            if folder not in self.folders and os.path.isdir(path := self._home.path(folder)):
                self.folders[folder] = os.stat(path)
                self.links.pop(folder, None)

    def add_link(self, name: bytes) -> None:
        self.add_folders_up_to(parent_of(name))
        self.links[name] = self._home.target_in_copy(name)
        self.left_out.discard(name)

    def try_add_fetched(self, names: Collection[bytes]) -> bool:
        """Adds what home has under the names of one `--fetch`. Returns False if that is too much."""
        found: list[_Found] = []
        size, count = self._fetched_bytes, len(self.files) + len(self.links)
        present = {name: status for name in names if (status := self._home.status(name)) is not None}
        for folder in {each for name in names for each in lineage(name)}:
            if folder not in self.folders and is_folder(self._home.status(folder)):
                self.add_folders_up_to(folder)
        for name, status in (each for top in present for each in self._walk(top, present[top], skips_unreadable=True)):
            found.append((name, status))
            if status is not None and not stat.S_ISDIR(status.st_mode) and not self.has(name):
                size, count = size + status.st_size, count + 1
                if size > MAX_UNNAMED_BYTES or count > MAX_FILES:
                    self.left_out.update(present)
                    return False
        self._fetched_bytes = size
        self.left_out = {name for name in self.left_out if present.keys().isdisjoint(lineage(name))}
        self._add(found)
        return True

    def _add(self, found: Iterable[_Found]) -> None:
        for name, status in found:
            if status is None:
                self.left_out.add(name)
            elif stat.S_ISREG(status.st_mode):
                self.files[name] = FileEntry.of(name, status)
            elif stat.S_ISDIR(status.st_mode):
                self.folders[name] = status
            elif not stat.S_ISLNK(status.st_mode):
                self.left_out.add(name)
            elif name not in self.folders:
                with contextlib.suppress(FileNotFoundError):
                    self.links[name] = self._home.target_in_copy(name)
            if len(self.files) + len(self.links) > MAX_FILES:
                raise UsageError(f"--send has more than {MAX_FILES} files", hint="pack the data into an archive")

    def _walk(self, name: bytes, status: os.stat_result, *, skips_unreadable: bool = False) -> Iterator[_Found]:
        """Yields a name that the user has given, and what belongs to it, whatever git ignores."""
        yield name, status
        if stat.S_ISDIR(status.st_mode):
            yield from self._walk_folder(name, None, skips_unreadable=skips_unreadable)
        elif stat.S_ISREG(status.st_mode):
            for log in logs_of(name):
                with contextlib.suppress(OSError):  # Most files have none, and the name may even be too long.
                    if stat.S_ISREG((status := os.lstat(self._home.path(log))).st_mode):
                        yield log, status

    def _walk_folder(
        self, top: bytes, ignored: set[bytes] | None, *, skips_unreadable: bool = False
    ) -> Iterator[_Found]:
        """Yields what is in a folder, except what vanishes meanwhile. With `ignored` None, git's rules do not apply."""
        unvisited: list[tuple[bytes, os.stat_result | None, set[bytes] | None]] = [(top, None, ignored)]
        staying = {self._own_state, *self._home.places}
        while unvisited:
            folder, own_status, ignored = unvisited.pop()
            path, prefix = os.path.join(self._home.path(folder), b""), folder and folder + b"/"
            try:
                children = set(os.listdir(path)) - {BYTECODE_FOLDER}
            except FileNotFoundError:
                continue
            environment = set[bytes]() if folder == top else environment_entries(children)
            if environment and (ignored is not None or environment == children):
                yield folder, None
                continue
            if own_status is not None:
                yield folder, own_status
            if ignored is not None and folder != top and b".git" in children:
                ignored = {prefix + name for name in ignored_by_git(path)}
            for child in children:
                name = prefix + child
                if name in self._named:
                    continue
                if name in staying or child in environment or is_private(child) or (ignored and name in ignored):
                    if not is_shoals_own(child):
                        yield name, None
                elif (status := status_at(path + child)) is None:
                    continue
                elif holds_secret(path + child) or (
                    skips_unreadable and not (stat.S_ISLNK(status.st_mode) or os.access(path + child, os.R_OK))
                ):
                    yield name, None
                elif stat.S_ISDIR(status.st_mode):
                    unvisited.append((name, status, ignored))
                else:
                    yield name, status

    def links_out(self) -> set[bytes]:
        """Returns the links that leave the folder, and so lead to the node's own files."""
        return {link for link in self.links if follow(link, (), self.links.get)[0] is None}
