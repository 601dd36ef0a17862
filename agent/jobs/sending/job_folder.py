"""`JobFolder`: the private directory in which one copy of a job with `--send` runs.

A file beside the folder tells its stage to any later process:

    KEY.filling   the command has not started, so the folder holds nothing of the user's
    KEY.sent      the folder was filled; the file maps each name to the modification time that it was given
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from ...errors import BadFrame
from ...protocol.frames import decode, pack_fields
from ..keeper.run_environment import remove_tmpdir
from ..model.keeper_messages import to_encodable
from ..model.plain import PlainValue
from ..model.spec import CopyLaunch, FileSet, Variables
from ..system import state_dirs
from .block_store import Manifest
from .blocks import BlockStream, FileEntry
from .choosing import MAX_FILES, is_generated
from .paths import is_fetched, is_within, relocate

_MAX_KEPT_NAMES = 3


class ResultListing(PlainValue):
    """What a job has left in its `folder`.

    `files` has the fields of each result's `FileEntry`, and `missing` the paths of `--fetch` that do not exist.
    `kept` has the first few of the `kept_count` names of other output. `problem` says why results are among them.
    """

    folder: bytes
    files: Sequence[Sequence[Any]] = ()
    missing: Sequence[bytes] = ()
    kept: Sequence[bytes] = ()
    kept_count: int = 0
    problem: str = ""


class JobFolder:
    """The folder with this key on this machine. It need not exist. The methods raise OSError."""

    def __init__(self, key: str) -> None:
        if not re.fullmatch(r"\w[\w.]*", key):
            raise BadFrame(f"{key!r} cannot be the name of a folder")
        self.path: bytes = os.fsencode(state_dirs.work_directory(key))
        self._filling, self._sent = self.path + b".filling", self.path + b".sent"

    def create(self, files: FileSet, launch: CopyLaunch, variables: Variables) -> tuple[CopyLaunch, Variables]:
        """Creates the empty folder. Returns the job's launch and variables for running in it."""
        state_dirs.make_private_directory(os.fsdecode(self.path))
        open(self._filling, "xb").close()
        arguments, variables = relocate(files, self.path, launch.arguments, variables)
        return launch.replace(directory=self.path, arguments=arguments, awaits_files=True), variables

    @property
    def is_filling(self) -> bool:
        return os.path.exists(self._filling)

    def fill(self, layers: Sequence[tuple[Manifest, Iterator[bytes]]]) -> None:
        """Writes snapshots, each with its blocks. They are copies, as a hard link would let a job change the store."""
        mtimes: dict[bytes, int] = {}
        for manifest, blocks in layers:
            entries, stream = manifest.entries, BlockStream(blocks)
            parents = {entry.name.rpartition(b"/")[0] for entry in entries}
            for folder in sorted({*parents, *(name for name, _, _ in manifest.folders)}):
                os.makedirs(self._path(folder), exist_ok=True)
            for entry in entries:
                if entry.name in mtimes:
                    os.unlink(self._path(entry.name))
                descriptor = os.open(self._path(entry.name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                try:
                    stream.begin_file(entry)
                    stream.write_file(descriptor, entry)
                finally:
                    os.close(descriptor)
                mtimes[entry.name] = entry.mtime_ns
        # Links come last, so that nothing is written through one.
        for name, target in (link for manifest, _ in layers for link in manifest.links):
            if not os.path.lexists(self._path(name)):
                os.symlink(target, self._path(name))
                mtimes[name] = os.lstat(self._path(name)).st_mtime_ns
        for name, mode, mtime_ns in (folder for manifest, _ in layers for folder in manifest.folders):
            os.chmod(self._path(name), mode & 0o775 | 0o700)
            os.utime(self._path(name), ns=(mtime_ns, mtime_ns))
        with open(self._filling, "r+b") as file:
            file.write(pack_fields({"mtimes": mtimes}))
        os.rename(self._filling, self._sent)

    def _path(self, name: bytes) -> bytes:
        return self.path + b"/" + name

    def _walk(self, folder: bytes, wanted: Sequence[bytes]) -> Iterator[tuple[bytes, os.stat_result | None]]:
        """Yields everything in a folder, children first. It does not enter a generated folder, and gives it no status.

        It enters one that holds a `wanted` name. It yields a folder that it may not read, but nothing in it.
        """
        for child in sorted(os.listdir(self._path(folder))):
            name = folder + child
            status = os.lstat(self._path(name))
            if stat.S_ISDIR(status.st_mode):
                if is_generated(self._path(name)) and not any(is_within(each, [name]) for each in wanted):
                    yield name, None
                    continue
                if self._may_enter(name):
                    yield from self._walk(name + b"/", wanted)
            yield name, status

    def _may_enter(self, folder: bytes) -> bool:
        """Returns False for a folder that is closed to the user, such as one that a container has made as root."""
        return os.access(self._path(folder), os.R_OK | os.X_OK)

    def _survey(self, wanted: Sequence[bytes]) -> Iterator[tuple[bytes, os.stat_result | None, bool]]:
        """Like `_walk`, but adds whether each is output: a new or changed file, or a closed folder.

        Sizes do not count, because a power cut may have emptied a sent file, which must not replace the user's.
        """
        with open(self._sent, "rb") as file:
            mtimes, filled_at = decode(file.read())["mtimes"], os.fstat(file.fileno()).st_mtime_ns
        for name, status in self._walk(b"", wanted):
            if status is None or stat.S_ISDIR(status.st_mode):
                yield name, status, status is not None and not self._may_enter(name)
            else:
                yield name, status, mtimes.get(name) != status.st_mtime_ns or status.st_ctime_ns > filled_at

    def list_results(self, wanted: Sequence[bytes]) -> ResultListing:
        """Lists the new or changed regular files under the `wanted` names, and the job's other output."""
        results: list[FileEntry] = []
        kept: list[bytes] = []
        problem = ""
        for name, status, is_output in self._survey(wanted):
            if status is None or not is_output:
                continue
            if stat.S_ISDIR(status.st_mode):
                if is_fetched(name, wanted) or any(is_within(each, [name]) for each in wanted):
                    problem = f"{os.fsdecode(name)} is not readable"
            elif stat.S_ISREG(status.st_mode) and is_fetched(name, wanted):
                if os.access(self._path(name), os.R_OK):
                    results.append(FileEntry.of(name, status))
                    continue
                problem = f"{os.fsdecode(name)} is not readable"
            kept.append(name)
        if len(results) > MAX_FILES:
            problem = f"there are {len(results)} files, and the limit is {MAX_FILES}"
            kept, results = [*(entry.name for entry in results), *kept], []
        real = os.path.realpath(self.path)
        places = {name: os.path.normpath(os.path.join(real, name)) for name in wanted}
        return ResultListing(
            folder=self.path,
            files=[*map(tuple, results)],
            missing=[
                name for name, path in places.items() if not os.path.exists(path) or os.path.realpath(path) != path
            ],
            kept=kept[:_MAX_KEPT_NAMES],
            kept_count=len(kept),
            problem=to_encodable(problem),
        )

    def clear(self, saved: Iterable[FileEntry], wanted: Sequence[bytes]) -> None:
        """Deletes everything but the job's output that is not `saved`. `wanted` are the names of `--fetch`."""
        if self.is_filling:
            remove_tmpdir(self.path)
            os.unlink(self._filling)
            return
        saved_by_name = {entry.name: entry for entry in saved}
        for name, status, is_output in self._survey(wanted):
            with contextlib.suppress(OSError):
                if status is None:
                    remove_tmpdir(self._path(name))
                elif stat.S_ISDIR(status.st_mode) and not is_output:
                    os.rmdir(self._path(name))
                elif not is_output or (name in saved_by_name and saved_by_name[name].matches(status)):
                    os.unlink(self._path(name))
        os.unlink(self._sent)
        os.rmdir(self.path)
