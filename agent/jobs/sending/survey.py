"""`Survey`: compares the folder in which a job has run with what it was filled with."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping, Sequence

from ...protocol.frames import decode
from .generated import BYTECODE_FOLDER, environment_entries, environment_parts
from .paths import lineage, parent_of


class Survey:
    """Walks the folder `path`, which `record` describes. `wanted` are the names of `--fetch`. Raises OSError."""

    def __init__(self, path: bytes, record: bytes, wanted: Sequence[bytes]) -> None:
        self._path = path
        with open(record, "rb") as file:
            fields, self._filled_at = decode(file.read()), os.fstat(file.fileno()).st_mtime_ns
        self._mtimes: Mapping[bytes, int] = fields["mtimes"]
        self._inodes: Mapping[bytes, int] = fields.get("folders", {})
        self._wanted = {*wanted} - {b"."}
        self._towards_wanted = {folder for name in wanted for folder in lineage(name)}
        self._environment_parts: set[bytes] = set()
        self.unchanged: list[bytes] = []
        """The files and links that are as they were sent."""
        self.output: dict[bytes, os.stat_result] = {}
        """All that is new or changed, except folders."""
        self.folders: dict[bytes, os.stat_result] = {}
        """The folders that could be read, parents first."""
        self.closed: list[bytes] = []
        """The other folders, such as one that a container has made as root."""
        self.generated: list[bytes] = []
        """Bytecode, and what belongs to virtual environments. A folder that has nothing else is among them."""
        unvisited: list[tuple[bytes, os.stat_result | None]] = [(b"", None)]
        while unvisited:
            unvisited += self._visit(*unvisited.pop())

    def is_new_folder(self, name: bytes) -> bool:
        return name not in self._inodes

    def is_touched_folder(self, name: bytes) -> bool:
        """Returns True if the job may have given one of the `folders` its mode."""
        return self.is_new_folder(name) or self.folders[name].st_ctime_ns > self._filled_at

    def _visit(self, folder: bytes, own_status: os.stat_result | None) -> Iterator[tuple[bytes, os.stat_result]]:
        """Sorts what is in a folder, and yields its subfolders."""
        prefix = folder and folder + b"/"
        descriptor = os.open(self._path + b"/" + folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            children = {*map(os.fsencode, os.listdir(descriptor))}
            environment = set[bytes]() if folder in self._wanted else environment_entries(children)
            if spare := [child for child in environment if self._is_spare(prefix + child)]:
                self._environment_parts.update(prefix + n for n in environment_parts(self._path + b"/" + folder, spare))
            generated = {child for child in children if prefix + child in self._environment_parts}
            if BYTECODE_FOLDER in children and self._is_spare(prefix + BYTECODE_FOLDER):
                generated.add(BYTECODE_FOLDER)
            if environment and generated == children and own_status is not None and self._is_spare(folder):
                self.generated.append(folder)
                return
            self.generated += (prefix + child for child in generated)
            if own_status is not None:
                self.folders[folder] = own_status
            # Renaming a folder does not change the times of its files.
            has_moved = own_status is not None and self._inodes.get(folder, own_status.st_ino) != own_status.st_ino
            for child in children - generated:
                name, status = prefix + child, os.lstat(child, dir_fd=descriptor)
                if stat.S_ISDIR(status.st_mode):
                    if os.access(self._path + b"/" + name, os.R_OK | os.X_OK):
                        yield name, status
                    else:
                        self.closed.append(name)
                # Sizes do not count: a power cut may have emptied a sent file, which must not replace the user's.
                elif has_moved or self._mtimes.get(name) != status.st_mtime_ns or status.st_ctime_ns > self._filled_at:
                    self.output[name] = status
                else:
                    self.unchanged.append(name)
        finally:
            os.close(descriptor)

    def _is_spare(self, name: bytes) -> bool:
        return not (name in self._mtimes or name in self._inodes or name in self._towards_wanted)

    def removed(self, unknown: Sequence[bytes]) -> list[bytes]:
        """Returns the sent names that no longer exist, except those below a closed folder or an `unknown` name."""
        hidden = {*self.closed, *unknown}
        absent = {*self._mtimes, *self._inodes}.difference(self.unchanged, self.output, self.folders, self.closed)
        return sorted(name for name in absent if hidden.isdisjoint(lineage(parent_of(name))))
