"""`JobFolder`: the private directory in which one copy of a job with `--send` runs.

A file beside the folder tells its stage to any later process:

    KEY.filling    the command has not started, so the folder holds nothing of the user's
    KEY.sent       the folder was filled; the file has the `mtimes` of files and links, and the inodes of `folders`
    KEY.clearing   the same file, once files may be missing that the job has not deleted

For a job with `--fetch`, each has the `socket` of the node's agent.

Programs store absolute paths in their results, as Lightning does in checkpoints, and expect them to hold at the next
run. So the job runs under a `name` that later attempts get too, while KEY is a link to it. Once the job has ended, the
two swap, and the next copy may take the name.

That path is NAME/NAME, so that jobs do not share their `..`. The outer folder becomes KEY.parent. A job of a 0.19.0
home has no name, and runs in KEY.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import stat
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any

from ...errors import BadFrame
from ...protocol.frames import decode, pack_fields
from ..keeper.run_environment import remove_tmpdir
from ..model.keeper_messages import to_encodable
from ..model.plain import PlainValue
from ..model.spec import CopyLaunch, FileSet, Variables
from ..system import state_dirs
from .blocks import Block, BlockStream, FileEntry
from .choosing import MAX_FILES
from .databases import logs_of
from .manifest import Manifest, Tree, folder_mode_in_copy
from .paths import follow, is_fetched, is_within, lineage, parent_of, relative_target, relocate, strip_root
from .secrets import holds_secret
from .survey import Survey

STAGE_SUFFIXES = (b".filling", b".sent", b".clearing")
PARENT_SUFFIX = ".parent"
_MAX_KEPT_NAMES = 3
_LONGEST_TICK_MS = 20


class ResultListing(PlainValue):
    """What a job has changed in its `folder`, under the paths of `--fetch`.

    `files` has the `row` of each new or changed file, `links` [name, target], and `folders` [name, mode] of each new
    one. `modes` has the same for the other folders that it has touched, also above those paths. `removed` are the names
    that it has deleted, and `missing` the paths of `--fetch` that do not exist. `kept` has the first few of the
    `kept_count` names of other output. `problem` says why results are among them. `above` and `above_count` are the
    same for what it has written to `..`.
    """

    folder: bytes
    files: Sequence[Sequence[Any]] = ()
    links: Sequence[Sequence[bytes]] = ()
    folders: Sequence[Sequence[Any]] = ()
    modes: Sequence[Sequence[Any]] = ()
    removed: Sequence[bytes] = ()
    missing: Sequence[bytes] = ()
    kept: Sequence[bytes] = ()
    kept_count: int = 0
    above: Sequence[bytes] = ()
    above_count: int = 0
    problem: str = ""


class JobFolder:
    """The folder with this key on this machine. It need not exist. The methods raise OSError."""

    def __init__(self, key: str) -> None:
        if not re.fullmatch(r"\w[\w.]*", key):
            raise BadFrame(f"{key!r} cannot be the name of a folder")
        self.path: bytes = os.fsencode(state_dirs.work_directory(key))
        self._filling, self._sent, self._clearing = (self.path + suffix for suffix in STAGE_SUFFIXES)
        self._parent = self.path + PARENT_SUFFIX.encode()
        self._own_name = f"copy-{key.replace('.', '_')}"

    def create(
        self, files: FileSet, launch: CopyLaunch, variables: Variables, names: Sequence[str]
    ) -> tuple[CopyLaunch, Variables]:
        """Creates the empty folder under the first free one of `names`, or else under one of its own.

        Returns the job's launch and variables for running in it.
        """
        state_dirs.make_private_directory(os.path.dirname(os.fsdecode(self.path)))
        name = next(filter(_try_create_folder, (*names, self._own_name) if names else ()), "")
        try:
            with open(self._filling, "xb") as file:
                file.write(pack_fields({"socket": launch.socket if files.fetch else "", "name": name}))
            if name:
                os.mkdir(self.running_path, 0o700)
                os.symlink(os.fsencode(_nested(name)), self.path)
            else:
                os.mkdir(self.path, 0o700)
        except OSError:
            if name:
                remove_tmpdir(os.fsencode(state_dirs.work_directory(name)))
            raise
        arguments, variables = relocate(files, self.running_path, launch.arguments, variables)
        launch = launch.replace(directory=self.running_path, arguments=arguments)
        return launch.replace(awaits_files=True, has_results=bool(files.fetch)), variables

    @functools.cached_property
    def _origin(self) -> dict[str, str]:
        """What `create` has recorded."""
        for record in self._filling, self._sent, self._clearing:
            with contextlib.suppress(OSError, BadFrame), open(record, "rb") as file:
                fields = decode(file.read())
                return {name: fields.get(name, "") for name in ("socket", "name")}
        return {"socket": "", "name": ""}

    @property
    def agent_socket(self) -> str:
        """The socket of the agent under whose claim the job runs, or "" if it fetches nothing."""
        return self._origin["socket"]

    @property
    def running_path(self) -> bytes:
        """The folder's path as its job knows it."""
        return os.fsencode(state_dirs.work_directory(_nested(name))) if (name := self._origin["name"]) else self.path

    def _give_up_name(self) -> None:
        """Moves the folder of a job that has ended, and its parent, to its key. It may be repeated after a crash."""
        leaving = self.path + b".leaving"  # While either link exists, the name is this copy's.
        if os.path.islink(self.path):
            os.rename(self.path, leaving)
        if not os.path.islink(leaving):
            return
        named_parent = os.path.dirname(self.running_path)
        if not os.path.lexists(self._parent):
            with contextlib.suppress(FileNotFoundError, FileExistsError):  # The folder is gone, or this is a repeat.
                if not os.path.lexists(self.path):
                    os.chmod(self.running_path, 0o700)  # Only a writable folder can get another parent.
                    os.rename(self.running_path, self.path)
                os.symlink(b"../" + os.path.basename(self.path), self.running_path)
            with contextlib.suppress(FileNotFoundError):
                os.rename(named_parent, self._parent)
        with contextlib.suppress(FileExistsError):  # The name is taken again.
            os.symlink(os.path.basename(self._parent), named_parent)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(leaving)

    def _remove_parent(self, running_path: bytes) -> None:
        """Removes what is left of the path at which the job ran, except what the job has written there."""
        named_parent, name = os.path.split(running_path)
        with contextlib.suppress(OSError):  # Another copy has the name.
            if os.readlink(named_parent) == os.path.basename(self._parent):
                os.unlink(named_parent)
        with contextlib.suppress(OSError):
            os.unlink(self._parent + b"/" + name)
        with contextlib.suppress(OSError):
            os.rmdir(self._parent)

    def _written_above(self) -> list[bytes]:
        names = map(os.fsencode, state_dirs.list_directory(os.fsdecode(self._parent)))
        return sorted({*names} - {os.path.basename(self.running_path)})

    @functools.cached_property
    def _roots(self) -> list[bytes]:
        work = os.path.dirname(self.path)
        return [self.running_path, os.path.realpath(work) + self.running_path.removeprefix(work)]

    @property
    def is_filling(self) -> bool:
        return os.path.exists(self._filling)

    def fill(self, layers: Sequence[tuple[Manifest, Iterator[Block]]]) -> None:
        """Writes snapshots, each with its blocks. They are copies, as a hard link would let a job change the store."""
        tree = Tree(manifest for manifest, _ in layers)
        for name in sorted(tree.folders):
            os.mkdir(self._path(name))
        with _opened_folder(self.path) as top:
            for entries, (_, blocks) in zip(tree.layers, layers, strict=True):
                stream = BlockStream(blocks)
                for entry in entries:
                    stream.begin_file(entry)
                    if tree.files.get(entry.name) is not entry:
                        stream.skip_file()
                        continue
                    descriptor = os.open(entry.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=top)
                    try:
                        stream.write_file(descriptor, entry)
                    finally:
                        os.close(descriptor)
        mtimes = {name: entry.mtime_ns for name, entry in tree.files.items()}
        for name, target in tree.links.items():
            os.symlink(target, self._path(name))
            mtimes[name] = os.lstat(self._path(name)).st_mtime_ns
        for name, mode_and_time in tree.folders.items():
            if mode_and_time is not None:
                mode, mtime_ns = mode_and_time
                os.chmod(self._path(name), folder_mode_in_copy(mode))
                os.utime(self._path(name), ns=(mtime_ns, mtime_ns))
        inodes = {name: os.lstat(self._path(name)).st_ino for name in tree.folders}
        record = pack_fields({"mtimes": mtimes, "folders": inodes, **self._origin})
        with open(self._filling, "r+b") as file:
            file.write(record)
        _await_later_tick(self._filling)
        os.rename(self._filling, self._sent)

    def _path(self, name: bytes) -> bytes:
        return self.path + b"/" + name

    def _read_link(self, name: bytes) -> bytes | None:
        return os.readlink(self._path(name)) if os.path.islink(self._path(name)) else None

    def _follow(self, name: bytes) -> bytes | None:
        return follow(name, self._roots, self._read_link)[0]

    def _relative_target(self, link: bytes) -> bytes:
        target = os.readlink(self._path(link))
        return target if (name := strip_root(target, self._roots)) is None else relative_target(link, name)

    def list_results(self, wanted: Sequence[bytes], *, lists_all_kinds: bool) -> tuple[ResultListing, list[FileEntry]]:
        """Lists the changes under the `wanted` names, and the job's other output. Also returns the files' entries.

        Without `lists_all_kinds`, only the regular files under those names are results.
        """
        self._give_up_name()
        survey = Survey(self.path, self._sent, wanted)
        files: list[FileEntry] = []
        links: list[tuple[bytes, bytes]] = []
        kept = [*survey.closed]
        unreadable = [
            name for name in kept if is_fetched(name, wanted) or any(is_within(each, [name]) for each in wanted)
        ]
        databases = (name for name in wanted if lists_all_kinds and os.path.isfile(self._path(name)))
        logs = {log for database in databases for log in logs_of(database)}

        def is_covered(name: bytes) -> bool:
            return name in logs or is_fetched(name, wanted)

        for name, status in sorted(survey.output.items()):
            is_wanted = is_covered(name) and (name in wanted or not holds_secret(self._path(name)))
            if is_wanted and stat.S_ISLNK(status.st_mode) and lists_all_kinds and self._follow(name) is not None:
                links.append((name, self._relative_target(name)))
            elif is_wanted and stat.S_ISREG(status.st_mode) and os.access(self._path(name), os.R_OK):
                files.append(FileEntry.of(name, status))
            else:
                kept.append(name)
                if is_wanted and stat.S_ISREG(status.st_mode):
                    unreadable.append(name)

        listing = ResultListing(folder=self.path, missing=[name for name in wanted if self._lacks(name, wanted)])
        above = {folder for name in wanted for folder in lineage(parent_of(name))}
        folders: list[tuple[bytes, int]] = []
        modes: list[tuple[bytes, int]] = []
        for name in filter(survey.is_touched_folder, survey.folders):
            if (is_wanted := is_fetched(name, wanted)) or name in above:
                rows = folders if is_wanted and survey.is_new_folder(name) else modes
                rows.append((name, survey.folders[name].st_mode & 0o777))
        if (count := len(files) + len(links)) > MAX_FILES:
            problem = f"there are {count} files, and the limit is {MAX_FILES}"
            kept, files = [*survey.closed, *survey.output], []
        else:
            problem = f"{os.fsdecode(unreadable[0])} is not readable" if unreadable else ""
            if lists_all_kinds:
                listing = listing.replace(
                    links=links,
                    folders=folders,
                    modes=modes,
                    removed=[*filter(is_covered, survey.removed(kept))],
                )
        listing = listing.replace(kept=sorted(kept)[:_MAX_KEPT_NAMES], kept_count=len(kept))
        outside = self._written_above()
        listing = listing.replace(above=outside[:_MAX_KEPT_NAMES], above_count=len(outside))
        return listing.replace(files=[entry.row for entry in files], problem=to_encodable(problem)), files

    def _lacks(self, name: bytes, wanted: Sequence[bytes]) -> bool:
        """Returns True if a name does not exist, or is a link to something that is not fetched."""
        reached = self._follow(name)
        return reached is None or not (is_within(reached, wanted) and os.path.exists(self._path(reached)))

    def clear(self, saved: Iterable[FileEntry], saved_links: Iterable[bytes], wanted: Sequence[bytes]) -> None:
        """Deletes everything but the job's output that is not saved. `wanted` are the names of `--fetch`."""
        self._give_up_name()
        running_path = self.running_path  # Its record is about to go.
        if self.is_filling:
            remove_tmpdir(self.path)
            self._remove_parent(running_path)
            os.unlink(self._filling)
            return
        with contextlib.suppress(FileNotFoundError):
            os.rename(self._sent, self._clearing)
        survey = Survey(self.path, self._clearing, wanted)
        output = survey.output
        files = (entry.name for entry in saved if entry.name in output and entry.matches(output[entry.name]))
        links = (name for name in saved_links if name in output and stat.S_ISLNK(output[name].st_mode))
        for name, status in survey.folders.items():
            if not status.st_mode & stat.S_IWUSR:  # The job has made it read-only.
                with contextlib.suppress(OSError):
                    os.chmod(self._path(name), stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
        with _opened_folder(self.path) as top:
            for name in (*survey.unchanged, *files, *links, *survey.generated):
                try:
                    os.unlink(name, dir_fd=top)
                except OSError:
                    if name in survey.generated:
                        remove_tmpdir(self._path(name))
        for name in reversed(survey.folders):
            with contextlib.suppress(OSError):
                os.rmdir(self._path(name))
        os.unlink(self._clearing)
        os.rmdir(self.path)
        self._remove_parent(running_path)


def _await_later_tick(path: bytes) -> None:
    """Waits briefly until the file system's clock has passed a file's modification time.

    Until then, a `chmod` or a rename by the job would leave no trace in a file's times.
    """
    for _ in range(_LONGEST_TICK_MS):
        os.chmod(path, 0o600)
        if (status := os.stat(path)).st_ctime_ns > status.st_mtime_ns:
            return
        time.sleep(0.001)


def _nested(name: str) -> str:
    return f"{name}/{name}"


def _try_create_folder(name: str) -> bool:
    """Returns False if another copy runs under this name."""
    if not re.fullmatch(r"\w*-[\w-]+", name):
        raise BadFrame(f"{name!r} cannot be the name of a folder")
    path = state_dirs.work_directory(name)
    with contextlib.suppress(OSError):  # Only the link to an ended copy can be unlinked.
        os.unlink(path)
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        return False
    # If the last folder of this name was deleted by hand, its copy must not mistake the new one for its own.
    with os.scandir(os.path.dirname(path)) as entries:
        for link in (entry for entry in entries if "-" not in entry.name and entry.is_symlink()):
            with contextlib.suppress(FileNotFoundError):
                if os.readlink(link) == _nested(name):
                    os.unlink(link)
    return True


@contextlib.contextmanager
def _opened_folder(path: bytes) -> Generator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
