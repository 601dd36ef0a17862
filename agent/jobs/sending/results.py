"""`ResultSaver`: applies the difference that a job has made to its copy to the user's folder.

A result changes a name only if home still has what the attempt received there, which may be nothing. Anything else is a
*clash*: home keeps the name, and the result goes beside it. What home already has needs no change, so each step may be
repeated after a crash. The files of one database clash together.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import filecmp
import hashlib
import itertools
import os
import stat
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import BinaryIO, NamedTuple

from ..model.spec import FileSet
from ..system import state_dirs
from .block_store import BlockStore
from .blocks import BlockStream, FileEntry, digest_of, open_to_read
from .databases import database_of, files_of_database
from .home_folder import HomeFolder, is_folder, status_at
from .manifest import folder_mode_in_copy
from .paths import CLASH_SUFFIX, is_fetched, lineage, parent_of
from .received import Received
from .removed import RemovedFiles
from .secrets import holds_secret

# Says whether what is at a path, with this status, equals a result.
type _Comparison = Callable[[bytes, os.stat_result], bool]


class _Arrival(NamedTuple):
    """A file whose contents wait at the path `temporary`."""

    entry: FileEntry
    temporary: bytes

    def is_equal(self, path: bytes, status: os.stat_result) -> bool:
        filecmp.clear_cache()
        return stat.S_ISREG(status.st_mode) and filecmp.cmp(self.temporary, path, shallow=False)

    def is_at(self, path: bytes) -> bool:
        return (status := status_at(path)) is not None and self.is_equal(path, status)


class ResultSaver:
    """Saves the results of one copy of a job. Its methods raise OSError.

    A result that cannot have its own name gets `tag` appended. `key` is unique to the copy.
    """

    def __init__(self, files: FileSet, received: Received, key: str, tag: str) -> None:
        self._files = files
        self._home = HomeFolder(files.roots, files.places)
        self._received = received
        self._suffix = CLASH_SUFFIX + tag.encode()
        self._key = key.encode()
        # For each database, the number of its files that have yet to arrive, and the others.
        self._awaited = Counter[bytes]()
        self._arrivals: dict[bytes, dict[bytes, _Arrival]] = {}
        self._own_results: dict[bytes, bytes] = {}
        self._lacking: set[bytes] = set()
        self._is_removal_certain = False
        self._folder_paths = {b"": files.root}
        self._folder_modes: dict[bytes, int] = {}
        self._displaced_folders: set[bytes] = set()
        self._changed_folders: set[bytes] = set()
        self.may_replace: bool = True
        """False for a superseded attempt. Its results go beside their names, and it deletes nothing."""
        self.own_digests: Mapping[bytes, bytes] | None = None
        """The `digests` of the task's earlier attempts; None for a job that is never retried."""
        self.digests: dict[bytes, bytes] = {}
        """The SHA-256 of each saved file that holds nobody's work but the task's."""
        self.saved_files: set[bytes] = set()
        """The files that are on the user's disk, under their names or beside them."""
        self.changed: set[bytes] = set()
        """The names that the job has changed in its copy, whatever has become of them."""
        self.clashes: dict[bytes, bytes] = {}
        """Maps each name that home has kept to the file name of the result beside it, or to b"" for a deletion."""
        self.removed: RemovedFiles = RemovedFiles(self._home, tag)
        self.spared: list[bytes] = []
        """The deleted folders that stay, because home has more in them."""

    def outdated_names(self) -> set[bytes]:
        """Returns `changed`, and all that was received inside a folder that has become a file or a link."""
        tree = self._received.tree
        replaced = self.changed.intersection(tree.folders).difference(self._folder_paths)
        received = (*tree.files, *tree.links, *tree.folders) if replaced else ()
        return self.changed | {name for name in received if not replaced.isdisjoint(lineage(name))}

    def save_folder(self, name: bytes, mode: int) -> None:
        self._accept(name)
        self._folder_modes[name] = mode
        self._folder(name)

    def save_mode(self, name: bytes, mode: int) -> None:
        """Notes a folder's mode, in case a result needs it made. Repeats a `chmod`, unless the user has done one."""
        self._folder_modes[name] = mode
        received = self._received.tree.folders.get(name)
        if received is None or mode == folder_mode_in_copy(received[0]) or not is_fetched(name, self._files.fetch):
            return
        status = self._home.status(name)
        if self.may_replace and status and is_folder(status) and status.st_mode & 0o777 in (received[0], mode):
            self.save_folder(name, mode)
            _set_folder_mode(self._path(name), mode)

    @contextlib.contextmanager
    def expecting(
        self, entries: Iterable[FileEntry], removed: Iterable[bytes], *, is_removal_certain: bool
    ) -> Generator[None]:
        """Encloses the calls of `save_file` for `entries`. `removed` are the names that the copy lacks."""
        self._awaited = Counter(database_of(entry.name) for entry in entries)
        self._lacking, self._is_removal_certain = {*removed}, is_removal_certain
        try:
            yield
        finally:
            for arrivals in self._arrivals.values():
                _discard(arrivals.values())
            self._arrivals.clear()

    def save_file(self, entry: FileEntry, stream: BlockStream) -> None:
        """Saves the next file of the stream. One of a database waits until all of its files have arrived."""
        stream.begin_file(entry)
        name, database, digest = entry.name, database_of(entry.name), hashlib.sha256()
        self._accept(name)
        is_own = self._is_work_of_task_alone(name)
        with self._new_temporary(entry) as file:
            stream.write_file(file.fileno(), entry, digest.update if is_own else None)
        if is_own:
            self._own_results[name] = digest.digest()
        self._awaited[database] -= 1
        if self._awaited[database] <= 0:
            try:
                with _saving_alone():
                    self._place_files(database, self._arrivals[database])
            finally:
                _discard(self._arrivals.pop(database).values())

    def _is_work_of_task_alone(self, name: bytes) -> bool:
        """Returns True if the attempt received no such file, or just what an earlier attempt had made."""
        if self.own_digests is None:
            return False
        if name not in self._received.tree.files:
            return True
        return name in self.own_digests and self.own_digests[name] == self._received.digest(name)

    @contextlib.contextmanager
    def _new_temporary(self, entry: FileEntry) -> Generator[BinaryIO]:
        """Yields the file for the contents of an entry, and adds it to the arrivals of its database."""
        temporary = self._free_temporary_path(name := entry.name)
        self._arrivals.setdefault(database_of(name), {})[name] = arrival = _Arrival(entry, temporary)
        try:
            with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
        except OSError:  # The other results may need the space.
            _discard([arrival])
            raise

    def _place_files(self, database: bytes, arrivals: Mapping[bytes, _Arrival]) -> None:
        """Puts the changed files of one database in place, or all beside it. Most files are alone in theirs."""
        names = [*arrivals]
        others = [name for name in self._files_present(database) if name not in arrivals]
        stale = [name for name in others if name in self._lacking] if database in arrivals else []
        if len(names) + len(others) > 1 and self._would_mix(arrivals, others, stale):
            self._put_database_beside(database)
        else:
            for name in filter(self._exists, stale):  # Other deletions may be withheld, but an old log must not stay.
                self._accept(name)
                self.removed.take(name)
            for name, (entry, temporary) in arrivals.items():
                if not (self._try_replace_with_file(entry, temporary) or self._is_no_change(entry, temporary)):
                    self._put_beside_unless_there(name, temporary, arrivals[name].is_equal)
        self.saved_files.update(names)
        self.digests |= {n: self._own_results[n] for n in names if n in self._own_results and n not in self.clashes}

    def _exists(self, name: bytes) -> bool:
        """Returns True if home has a file or a link of this name."""
        return os.path.lexists(path := self._home.path(name)) and not _is_folder_at(path)

    def _files_present(self, database: bytes) -> list[bytes]:
        """Returns those files of a database that home has, or that the job has received."""
        names = () if self._is_displaced(database) else files_of_database(database)
        return [name for name in names if name in self._received.tree.files or self._exists(name)]

    def _is_untouched(self, name: bytes) -> bool:
        """Returns True if home has what the job received as this file, or lacks it as the job's copy does."""
        if (status := self._home.status(name)) is None:
            return name not in self._received.tree.files or name in self._lacking
        return self._received.is_unchanged(self._home, name, status)

    def _would_mix(self, arrivals: Mapping[bytes, _Arrival], others: Sequence[bytes], stale: Sequence[bytes]) -> bool:
        """Returns True if saving the `arrivals` could give a database the files of two different states."""
        if self._is_displaced(next(iter(arrivals))):
            return False
        news = [name for name, arrival in arrivals.items() if not arrival.is_at(self._path(name))]
        if all(self._is_no_change(*arrivals[name]) for name in news) and not any(map(self._exists, stale)):
            return False
        if not self.may_replace or (stale and not self._is_removal_certain):
            return True
        return not all(map(self._is_untouched, (*news, *others)))

    def _put_database_beside(self, database: bytes) -> None:
        """Saves the job's state of a database, with the files that it has not changed, under a name that opens."""
        names, arrivals = files_of_database(database), self._arrivals[database]
        for name in names:
            if (entry := self._received.tree.files.get(name)) and name not in arrivals and name not in self._lacking:
                with self._new_temporary(entry) as file:
                    file.writelines(self._received.contents(name))
                    os.fchmod(file.fileno(), entry.mode)
        for beside in self._paths_beside(database):
            paths = dict(zip(names, files_of_database(beside), strict=True))
            taken = [name for name, path in paths.items() if status_at(path)]
            if all(name in arrivals and arrivals[name].is_at(paths[name]) for name in taken):
                for name, arrival in sorted(arrivals.items()):
                    os.replace(arrival.temporary, paths[name])
                    self.clashes[name] = os.path.basename(paths[name])
                break
        # A later attempt must get all of home's state, and not some files of it.
        self.changed.update(filter(self._is_covered, self._files_present(database)))

    def _try_replace_with_file(self, entry: FileEntry, temporary: bytes) -> bool:
        status = status_at(path := self._path(entry.name))
        received = self._received.tree.files.get(entry.name)
        if status is None:
            is_free = self._is_displaced(entry.name) or (self.may_replace and received is None)
        elif is_folder(status):
            is_free = self._try_clear_away(entry.name, status)
        else:
            is_free = self._is_as_received(entry.name, status)
            if is_free and received is not None and received.mode == entry.mode:  # The user may have changed it since.
                os.chmod(temporary, status.st_mode & 0o777)
        if is_free:
            os.replace(temporary, path)
        return is_free

    def _is_no_change(self, entry: FileEntry, temporary: bytes) -> bool:
        """Returns True for a file that the job has not written, but only linked or moved back and forth."""
        received = self._received.tree.files.get(entry.name)
        if received is None or (received.mode, received.mtime_ns) != (entry.mode, entry.mtime_ns):
            return False
        return self._received.has_contents(entry.name, temporary)

    def save_link(self, name: bytes, target: bytes) -> None:
        first_step = os.path.normpath(os.path.join(parent_of(name), target)).partition(b"/")[0]
        if b"\0" in target or first_step in (b"", b".."):
            raise OSError(errno.EPERM, "it leads out of the working directory")
        with self._temporary_for(name) as temporary, _saving_alone():
            os.symlink(target := self._home.target_at_home(name, target), temporary)
            status = status_at(path := self._path(name))
            if status is None or stat.S_ISLNK(status.st_mode):
                is_free = status is None if self._is_displaced(name) else self.may_replace
            else:
                is_free = self._try_clear_away(name, status)
            if is_free:
                os.replace(temporary, path)
            else:
                self._put_beside_unless_there(
                    name, temporary, lambda path, status: stat.S_ISLNK(status.st_mode) and os.readlink(path) == target
                )

    def delete(self, names: Iterable[bytes]) -> None:
        """Deletes names at home, but none if that would be a clash for any of them."""
        # What was in a folder that has become a file or a link has gone with that folder.
        replaced = self.changed.difference(self._folder_paths)
        doomed = sorted((name for name in names if replaced.isdisjoint(lineage(name))), reverse=True)
        for name in doomed:
            self._accept(name)
        with _saving_alone():
            present = {name: status for name in doomed if (status := self._home.status(name)) is not None}
            for name in doomed:
                if not self._may_delete(name, present.get(name)) or (name in present and self._is_needed(name)):
                    self.clashes[name] = b""
            for name, status in () if self.clashes else present.items():
                self._delete(name, status)
                self._changed_folders.add(os.path.dirname(self._home.path(name)))

    def _is_needed(self, name: bytes) -> bool:
        """Returns True for a file of a database that has changed at home."""
        others = {*self._files_present(database_of(name))} - self.saved_files - {name}
        return self._exists(name) and not all(map(self._is_untouched, others))

    def _may_delete(self, name: bytes, status: os.stat_result | None) -> bool:
        if status is None:  # It may be behind a link.
            return not os.path.lexists(self._home.path(name))
        return name in self._received.tree.folders if is_folder(status) else self._is_as_received(name, status)

    def _delete(self, name: bytes, status: os.stat_result) -> None:
        path = self._home.path(name)
        if not is_folder(status):
            if self._is_from_earlier_attempt(name, status):
                os.unlink(path)
            else:
                self.removed.take(name)
        elif name in self._home.places or os.listdir(path):
            self.spared.append(name)
        else:
            os.rmdir(path)

    def _is_from_earlier_attempt(self, name: bytes, status: os.stat_result) -> bool:
        if (digest := (self.own_digests or {}).get(name)) is None or not stat.S_ISREG(status.st_mode):
            return False
        with open(open_to_read(path := self._home.path(name)), "rb") as file:
            is_equal = hashlib.file_digest(file, "sha256").digest() == digest
        return is_equal and FileEntry.of(name, status).matches(os.lstat(path))

    def _keep_secret(self, name: bytes) -> None:
        """Keeps later attempts, which get the `changed` names from home, from getting a secret that was withheld."""
        is_named = name in self._files.fetch or name in self._received.tree.files
        if not is_named and holds_secret(self._path(name)):
            self.changed.discard(name)

    def flush(self) -> None:
        """Makes the changes so far survive a power cut."""
        for folder in self.removed.changed_folders | self._changed_folders:
            with contextlib.suppress(FileNotFoundError):
                state_dirs.sync_directory(os.fsdecode(folder))
        self._changed_folders.clear()
        self.removed.changed_folders.clear()

    def _is_covered(self, name: bytes) -> bool:
        return is_fetched(name, self._files.fetch) or database_of(name) in self._files.fetch

    def _accept(self, name: bytes) -> None:
        """Records a changed name. The node may have sent any."""
        is_plain = b"\0" not in name and {b"", b".", b".."}.isdisjoint(name.split(b"/"))
        if not (is_plain and self._is_covered(name)):
            raise OSError(errno.EPERM, "it would be written outside the paths of --fetch")
        self.changed.add(name)

    @contextlib.contextmanager
    def _temporary_for(self, name: bytes) -> Generator[bytes]:
        """Makes the folders of a result, and yields a free path from which it can be renamed into place."""
        self._accept(name)
        temporary = self._free_temporary_path(name)
        try:
            yield temporary
        finally:
            with contextlib.suppress(OSError):
                os.unlink(temporary)

    def _free_temporary_path(self, name: bytes) -> bytes:
        self._folder(parent_of(name))
        folder = os.path.dirname(self._path(name))
        self._changed_folders.add(folder)
        # A repeated fetch uses the same name, and so removes what a crash has left.
        temporary = b"%s/.shoal-%s-%s.part" % (folder, self._key, digest_of(name)[:8].hex().encode())
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        return temporary

    def _is_displaced(self, name: bytes) -> bool:
        """Returns True for a name in a folder that has gone beside its own name."""
        return parent_of(name) in self._displaced_folders

    def _path(self, name: bytes) -> bytes:
        """Returns the path for a name whose folder has been made."""
        if name in self._home.places and not self._is_displaced(name):
            return self._home.places[name]
        return self._folder_paths[parent_of(name)] + b"/" + os.path.basename(name)

    def _folder(self, name: bytes) -> None:
        """Finds or makes a folder, and those above it; but not the working directory, which may be unmounted."""
        for each in () if name in self._folder_paths else lineage(name):
            if each not in self._folder_paths:
                with _saving_alone():
                    self._folder_paths[each] = self._find_or_make_folder(each)

    def _find_or_make_folder(self, name: bytes) -> bytes:
        status = status_at(path := self._path(name))
        if status is None and name in self._home.places and name in self._received.tree.folders:
            raise FileNotFoundError(errno.ENOENT, f"{os.fsdecode(path)} is missing")
        if status is None:
            is_free = self.may_replace or self._is_displaced(name)
        else:
            is_free = is_folder(status) or self._try_clear_away(name, status)
        if not is_free:
            path = next(each for each in self._paths_beside(name) if not os.path.lexists(each) or _is_folder_at(each))
            self.clashes[name] = os.path.basename(path)
            self._keep_secret(name)
        if not is_free or self._is_displaced(name):
            self._displaced_folders.add(name)
        if not _is_folder_at(path):
            os.mkdir(path, 0o700 if name in self._folder_modes else 0o777)
            if name in self._folder_modes:  # The job's umask counts, and not that of this process.
                with contextlib.suppress(PermissionError):  # FAT, for one, has no modes.
                    _set_folder_mode(path, self._folder_modes[name])
        self._changed_folders.add(os.path.dirname(path))
        return path

    def _is_as_received(self, name: bytes, status: os.stat_result) -> bool:
        is_ours = self.may_replace and not self._is_displaced(name)
        return is_ours and self._received.is_unchanged(self._home, name, status)

    def _try_clear_away(self, name: bytes, status: os.stat_result) -> bool:
        """Makes room for a result of another kind, such as a file for a folder, if the job received all that goes."""
        if not self._files.mirrors_changes or name in self._home.places:
            return False
        if not self.may_replace or self._is_displaced(name):
            return False
        unchecked = [(name, status)]
        while unchecked:
            each, status = unchecked.pop()
            if each in self._home.places or not self._may_delete(each, status):
                return False
            if is_folder(status):
                with os.scandir(self._home.path(each)) as children:
                    unchecked += ((each + b"/" + child.name, child.stat(follow_symlinks=False)) for child in children)
        self.removed.take(name)
        return True

    def _paths_beside(self, name: bytes) -> Iterator[bytes]:
        first = self._path(name) + self._suffix
        return itertools.chain([first], (first + b"-%d" % number for number in itertools.count(2)))

    def _put_beside_unless_there(self, name: bytes, temporary: bytes, is_equal: _Comparison) -> None:
        self._keep_secret(name)
        if (status := status_at(self._path(name))) is not None and is_equal(self._path(name), status):
            return
        for path in self._paths_beside(name):
            if (status := status_at(path)) is None:
                os.replace(temporary, path)
            if status is None or is_equal(path, status):
                self.clashes[name] = os.path.basename(path)
                return


def _discard(arrivals: Iterable[_Arrival]) -> None:
    for arrival in arrivals:
        with contextlib.suppress(OSError):
            os.unlink(arrival.temporary)


def _set_folder_mode(path: bytes, mode: int) -> None:
    """Keeps an inherited setgid bit, and the owner's rights, without which no result could be saved there."""
    os.chmod(path, os.stat(path).st_mode & 0o7000 | mode & 0o777 | 0o700)


def _is_folder_at(path: bytes) -> bool:
    return is_folder(status_at(path))


@contextlib.contextmanager
def _saving_alone() -> Generator[None]:
    """Keeps the user's other jobs from saving, so that two of them cannot both find a name free."""
    state_dirs.make_private_directory(directory := BlockStore().directory)
    with open(os.path.join(directory, "saving.lock"), "ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
