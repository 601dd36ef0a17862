"""Stores the files of `--send` as they are now, and makes a job refer to them."""

from __future__ import annotations

import contextlib
import functools
import glob
import itertools
import os
import re
import stat
import time
from collections.abc import Generator, Iterator, Mapping, Sequence

from ....capabilities.support.phrases import join_truncated
from ...errors import ShoalError, UsageError
from ...protocol.frames import pack_fields
from ..keeper.started_script import find_started_script, with_started_script
from ..model.spec import FileSet, JobSpec
from ..system import state_dirs
from .block_store import BlockStore, Manifest
from .blocks import FileEntry, read_blocks, split_into_blocks
from .choosing import Selection
from .paths import is_within, name_of
from .results import passes_no_link
from .unsent import find_unsent

_MAX_NAMES_IN_NOTE = 10
# Hashing and writing release the GIL, so a few threads keep up with the reading.
_THREADS = 4


def with_snapshot(
    spec: JobSpec, send: Sequence[str], fetch: Sequence[str], task_values: Sequence[bytes] = (), *, is_durable: bool
) -> tuple[JobSpec, list[str]]:
    """Returns the job with a snapshot of its files, and a warning if some were left out. Raises ShoalError.

    `task_values` are what `{}` stands for in an array. With `is_durable`, the snapshot survives a power cut.
    """
    if not send:
        raise UsageError("--fetch needs --send", hint="add --send .")
    root = spec.directory
    roots = [*dict.fromkeys((root, os.path.realpath(root)))]
    named = [_name_of_flag("--send", path, roots) for path in send]
    wanted = [_name_of_flag("--fetch", path, roots) for path in fetch]
    for name in wanted:
        if not passes_no_link(root, name):
            hint = "results are saved only inside the working directory"
            raise UsageError(f"--fetch {os.fsdecode(name)} leads through a link", hint=hint)
        if b"*" in name:
            raise UsageError(f"--fetch {os.fsdecode(name)}: patterns are not expanded", hint="name the files' folder")
    # The checkpoint that a job resumes from does not exist at its first run.
    named = [name for name in named if os.path.lexists(os.path.join(root, name)) or not is_within(name, wanted)]

    with _explaining_errors():
        selection = Selection(root, named)
        folders = [[name, status.st_mode & 0o777, status.st_mtime_ns] for name, status in selection.folders.items()]
        folders += [[name, 0o777, time.time_ns()] for name in _result_folders(root, fetch, wanted, selection)]
        files = [(entry, name) for name, entry in selection.files.items()]
        empty = Manifest(files=[], blocks=[], folders=folders, links=[*selection.links.items()])
        manifest = _store_snapshot(root, files, empty, is_durable=is_durable)

    spec = _with_paths_of_venv(spec, roots, selection)
    file_set = FileSet(roots=roots, manifest=manifest, send=named, fetch=wanted)
    file_set = file_set.replace(unsent=find_unsent(spec, file_set, selection, task_values))
    # A snapshot is never edited. But an absolute path of a script that was not sent leads to the node's own copy.
    terms = spec.terms.replace(script=b"", script_sum=None)
    if os.path.isabs(script := find_started_script(spec.arguments, root)) and not selection.has(
        name_of(script, root) or b""
    ):
        terms = with_started_script(terms, spec.arguments, root)
    spec = spec.replace(files=file_set, terms=terms)
    omitted = sorted(map(os.fsdecode, {*selection.left_out}), key=lambda name: (name.count("/"), name))
    note = f"not sent: {join_truncated(omitted[:_MAX_NAMES_IN_NOTE], len(omitted))}; --send NAME sends one"
    return spec, [note] if omitted else []


def snapshot_of_results(root: bytes, sources: Mapping[bytes, bytes]) -> list[bytes]:
    """Stores files that were fetched earlier, and returns the digests of their manifest. Raises ShoalError.

    `sources` maps each name in the job to the name under which the file was saved. Deleted files are left out.
    """
    files: list[tuple[FileEntry, bytes]] = []
    with _explaining_errors():
        for name, source in sorted(sources.items()):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if stat.S_ISREG((status := os.lstat(os.path.join(root, source))).st_mode):
                    files.append((FileEntry.of(name, status), source))
        renamed = {name: source for name, source in sources.items() if name != source}
        return _store_snapshot(root, files, Manifest(files=[], blocks=[], sources=renamed), is_durable=False)


def _name_of_flag(flag: str, path: str, roots: Sequence[bytes]) -> bytes:
    if not path or "\0" in path:
        raise UsageError(f"{flag} needs a path, and got {path!r}")
    if (name := name_of(os.fsencode(path), *roots)) is None:
        raise UsageError(f"{flag} {path} is outside the working directory", hint="start in a folder above it")
    return name


def _result_folders(root: bytes, typed: Sequence[str], names: Sequence[bytes], selection: Selection) -> set[bytes]:
    """Returns the folders that a program expects for its results, but that are not sent, as when git ignores them.

    Raises UsageError if a sent file is in the way of one, since no node could then fill the job's folder.
    """
    folders = {
        name if path.endswith("/") or os.path.isdir(os.path.join(root, name)) else os.path.dirname(name)
        for path, name in zip(typed, names, strict=True)
    }
    # In an array, only a task knows what `{}` stands for.
    folders = {re.sub(rb"(?s)/?[^/]*\{\}.*", b"", name) for name in folders}
    for folder in folders:
        for name in itertools.accumulate(folder.split(b"/"), os.path.join):
            if name in selection.files:
                raise UsageError(f"--fetch treats {os.fsdecode(name)} as a folder, but it is a file")
    return folders - {b"", b".", *selection.folders}


@contextlib.contextmanager
def _explaining_errors() -> Generator[None]:
    try:
        yield
    except OSError as error:
        store = BlockStore().directory
        path = os.fsdecode(error.filename or store)
        if path.startswith(store):
            raise ShoalError(f"cannot keep a copy of the files to send in {store}: {error.strerror}") from None
        raise UsageError(f"cannot send {path}: {error.strerror}") from None


def _store_snapshot(
    root: bytes, files: Sequence[tuple[FileEntry, bytes]], manifest: Manifest, *, is_durable: bool
) -> list[bytes]:
    """Stores the files, and `manifest` completed with them. Returns the digests of that manifest."""
    from concurrent.futures import ThreadPoolExecutor  # slow to import, and every job queue loads this module

    store = BlockStore()
    add = functools.partial(store.add, is_durable=is_durable)
    with store.adding(), ThreadPoolExecutor(_THREADS) as threads:
        blocks = [*threads.map(add, read_blocks(root, files), buffersize=2 * _THREADS)]
        manifest = manifest.replace(files=[tuple(entry) for entry, _ in files], blocks=blocks)
        digests = [*map(add, split_into_blocks(pack_fields(manifest.to_map())))]
    if is_durable:
        state_dirs.sync_directory(store.directory)
    return digests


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
