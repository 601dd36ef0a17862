"""Stores the files of `--send` and `--fetch` as they are now, and makes a job refer to them."""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Iterator, Sequence

from ...errors import UsageError
from ..keeper.started_script import find_started_script, with_started_script
from ..model.spec import FileSet, JobSpec, with_task_value
from .block_store import BlockStore
from .blocks import mtime_of
from .choosing import MAX_FILES, MAX_UNNAMED_BYTES, Selection
from .databases import logs_of
from .home_folder import HomeFolder
from .manifest import Manifest
from .paths import REMOVED_FOLDER, follow, is_within, lineage, list_names, name_of, parent_of
from .storing import explaining_errors, store_snapshot
from .unsent import find_unsent

_MAX_NAMES_IN_NOTE = 10


def with_snapshot(  # noqa: PLR0913 - the parts of a job that name files
    spec: JobSpec,
    send: Sequence[str],
    fetch: Sequence[str],
    task_values: Sequence[bytes] = (),
    *,
    script: bytes = b"",
    is_durable: bool,
) -> tuple[JobSpec, list[str]]:
    """Returns the job with a snapshot of its files, and warnings about those left out. Raises ShoalError.

    `task_values` are what `{}` stands for in an array, and `script` is the text of a batch script. With `is_durable`,
    the snapshot survives a power cut.
    """
    if not send:
        raise UsageError("--fetch needs --send", hint="add --send .")
    root = spec.directory
    roots = [*dict.fromkeys((root, os.path.realpath(root)))]
    named = [_name_of_flag("--send", path, roots) for path in send]
    wanted = [_name_of_flag("--fetch", path, roots) for path in fetch]
    if pattern := next((name for name in wanted if b"*" in name), None):
        raise UsageError(f"--fetch {os.fsdecode(pattern)}: patterns are not expanded", hint="name the files' folder")

    choice = FileChoice(FileSet(roots=roots, manifest=(), send=named, fetch=wanted), task_values)
    for path, name in zip(fetch, wanted, strict=True):
        for folder in lineage(name if path.endswith("/") else parent_of(name)):
            if folder in choice.selection.files:
                raise UsageError(f"--fetch treats {os.fsdecode(folder)} as a folder, but it is a file")
    spec = _with_paths_of_venv(spec, roots, choice.selection)
    unsent = find_unsent(spec, choice.files, choice.selection, task_values, script)

    # A snapshot is never edited. But an absolute path of a script that was not sent leads to the node's own copy.
    terms = spec.terms.replace(script=b"", script_sum=None)
    started = find_started_script(spec.arguments, root)
    if os.path.isabs(started) and not choice.selection.has(name_of(started, root) or b""):
        terms = with_started_script(terms, spec.arguments, root)
    return spec.replace(
        files=choice.store(is_durable=is_durable).replace(unsent=unsent), terms=terms
    ), choice.warnings()


class FileChoice:
    """What the `send` and `fetch` of a job take from the user's folder now. Raises ShoalError."""

    def __init__(self, files: FileSet, task_values: Sequence[bytes]) -> None:
        self._places: dict[bytes, bytes] = {}
        self._home = HomeFolder(files.roots, self._places)
        self._named = files.send
        self._inner_links: list[bytes] = []
        self._too_large: list[bytes] = []
        with explaining_errors():
            wanted = [*dict.fromkeys(each for name in files.fetch for each in (name, self._resolve(name)))]
            expanded = {name: _expand(name, files.roots, task_values) for name in wanted if name != b"."}
            for name in (each for template, names in expanded.items() for each in names if each != template):
                self._resolve_outer_links(name)
            # The checkpoint that a job resumes from does not exist at its first run.
            named = [
                name for name in files.send if os.path.exists(self._home.path(name)) or not is_within(name, wanted)
            ]
            self.selection: Selection = Selection(self._home, named)
            for link in self._inner_links:
                self.selection.add_link(link)
            for template, names in expanded.items():
                if not self.selection.try_add_fetched([name for name in names if name not in named]):
                    self._too_large.append(template)
        self.files: FileSet = files.replace(fetch=wanted, places=self._places or None, mirrors_changes=True)

    def _resolve(self, wanted: bytes) -> bytes:
        """Returns the name under which a job's copy has a path of `--fetch`.

        A link within the folder stays a link, and its target is fetched too. Any other is replaced by its target.
        """
        reached, links = follow(wanted, self._home.roots, self._home.read_link)
        if reached is None or any(is_within(name, links) for name in self._named):
            self._add_places(wanted)
            return wanted
        self._inner_links += links
        return reached

    def _resolve_outer_links(self, wanted: bytes) -> None:
        if follow(wanted, self._home.roots, self._home.read_link)[0] is None:
            self._add_places(wanted)

    def _add_places(self, wanted: bytes) -> None:
        for name in lineage(wanted):
            if os.path.islink(path := self._home.path(name)):
                self._places[name] = os.path.realpath(path)
        # SQLite keeps the logs beside a link's target.
        if (target := self._places.get(wanted)) and not os.path.isdir(target):
            logs = zip(logs_of(wanted), logs_of(target), strict=True)
            self._places.update({log: place for log, place in logs if not os.path.lexists(self._home.path(log))})

    def store(self, *, is_durable: bool) -> FileSet:
        """Takes the snapshot, and returns the job's files with it."""
        selection, store = self.selection, BlockStore()
        folders = sorted((name, each.st_mode & 0o777, mtime_of(each)) for name, each in selection.folders.items())
        manifest = Manifest(folders=folders, links=sorted(selection.links.items()))
        with explaining_errors(), store.in_use():
            digests = store_snapshot(store, self._home, selection.files.values(), manifest, is_durable=is_durable)
            store.hold(digests)
        return self.files.replace(manifest=digests)

    def warnings(self) -> list[str]:
        with explaining_errors():
            omitted = sorted(self.selection.left_out | self.selection.links_out(), key=lambda n: (n.count(b"/"), n))
        texts = [f"not sent: {list_names(omitted, limit=_MAX_NAMES_IN_NOTE)}; --send NAME sends one"] if omitted else []
        return [*texts, *map(_describe_large_result, self._too_large)]


def _describe_large_result(wanted: bytes) -> str:
    common = os.fsdecode(parent_of(wanted.partition(b"{}")[0]) if b"{}" in wanted else wanted)
    return (
        f"--fetch {os.fsdecode(wanted)} is not sent, because of its size (over {MAX_UNNAMED_BYTES >> 20}MiB or "
        f"{MAX_FILES} files), so a task that rewrites one of its files will fail; add --send {common or 'NAME'}"
    )


def _expand(name: bytes, roots: Sequence[bytes], task_values: Sequence[bytes]) -> list[bytes]:
    """Returns what a name of `--fetch` stands for in the tasks of an array."""
    if b"{}" not in name or not task_values:
        return [name]
    names = (name_of(with_task_value(name, value), *roots) for value in task_values)
    return [each for each in names if each and each != b"."]


def _name_of_flag(flag: str, path: str, roots: Sequence[bytes]) -> bytes:
    if not path or "\0" in path:
        raise UsageError(f"{flag} needs a path, and got {path!r}")
    if (name := name_of(os.fsencode(path), *roots)) is None:
        raise UsageError(f"{flag} {path} is outside the working directory", hint="start in a folder above it")
    if REMOVED_FOLDER in name.split(b"/"):
        raise UsageError(f"{flag} {path}: deleted files do not travel", hint="move them back first")
    return name


def _with_paths_of_venv(spec: JobSpec, roots: Sequence[bytes], selection: Selection) -> JobSpec:
    """Returns the job so that it uses the node's virtual environment, but the sent code of editable installs."""
    program, *arguments = spec.arguments
    own = [path for path in _editable_paths(spec.terms.venv) if name_of(path, *roots) is not None]
    if spec.terms.venv and name_of(spec.terms.venv, *roots) in selection.folders:  # The user has named it.
        spec = spec.replace(terms=spec.terms.replace(venv=b"", needs_venv=False))
    elif spec.terms.needs_venv and b"/" in program:
        spec = spec.replace(arguments=[os.path.join(spec.directory, program), *arguments])
    if not own:
        return spec
    paths = dict.fromkeys(filter(None, (spec.variables.get(b"PYTHONPATH"), *own)))
    return spec.replace(variables={**spec.variables, b"PYTHONPATH": b":".join(paths)})


def _editable_paths(venv: bytes) -> Iterator[bytes]:
    """Yields the folders from which a virtual environment imports the packages that are installed as editable."""
    packages = glob.escape(venv) + b"/lib/python*/site-packages/"
    # For a project without a `src` folder, setuptools writes a module whose MAPPING has each package's path.
    for path in (*glob.glob(packages + b"*.pth"), *glob.glob(packages + b"__editable__*_finder.py")) if venv else ():
        with contextlib.suppress(OSError), open(path, "rb") as file:
            for line in file.read().splitlines():
                if line.startswith(b"/") and path.endswith(b".pth"):
                    yield line.rstrip()
                elif line.startswith(b"MAPPING"):
                    yield from map(os.path.dirname, re.findall(rb": '(/[^']*)'", line))
