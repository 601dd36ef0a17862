"""`FileRecords`: what a queue remembers about the files of its jobs with `--send`.

Each job has the folder `jobs/QUEUE/JOB` in the block store, with these msgpack maps:

    snapshot.pin     keeps the job's snapshot while the job is listed
    after-HASH.pin   the layer with what the jobs before it have changed; all its tasks get the same
    KEY.pin          the layers that one copy was sent, until its attempt's end is stored
    KEY.blocks/      for as long, the blocks of the layer that only this copy needs
    TASK.fetched     the keys of `saved` are the names that the task's attempts have changed, and `digests` are those
                     of `ResultSaver`. `saved` maps a name to itself, or to where 0.19.0 has saved it after a clash.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ...errors import BadFrame
from ...protocol.frames import decode, pack_fields
from ..model.spec import FileSet
from ..model.transfer_messages import FillFolder
from ..sending.block_store import PIN_SUFFIX, BlockStore, write_whole_file
from ..sending.blocks import digest_of
from ..sending.changes import snapshot_of_changes
from ..sending.home_folder import HomeFolder
from ..sending.manifest import Layers
from ..sending.paths import is_fetched, name_of
from ..sending.received import Received
from ..sending.results import ResultSaver
from ..system import state_dirs
from .batch import JobId

_FETCHED_SUFFIX = ".fetched"
_BLOCKS_SUFFIX = ".blocks"
_SNAPSHOT_PIN = "snapshot" + PIN_SUFFIX
_AFTER_PREFIX = "after-"


class Predecessor(NamedTuple):
    """A job or task with `--send` that another has waited for."""

    target: JobId
    files: FileSet


class _ChangedNames:
    """Collects the names that tasks have changed in the folder of a job with these `files`."""

    def __init__(self, files: FileSet) -> None:
        self._files = files
        self._names: set[bytes] = set()
        self._places = dict(files.places or {})

    def add(self, saved: Mapping[bytes, bytes], theirs: FileSet) -> None:
        """Adds the record of a task, whose working directory may be above or below the job's."""
        files = self._files
        places = {**(theirs.places or {})}
        places |= {name: os.path.join(theirs.root, source) for name, source in saved.items() if source != name}
        for their_name in (*saved, *places):
            name = name_of(os.path.join(theirs.roots[-1], their_name), *files.roots)
            # A secret that another job has fetched by name travels only if this one names it too.
            if name is None or name == b"." or not is_fetched(name, (b".", *files.send, *files.fetch)):
                continue
            if their_name in places:
                self._places[name] = places[their_name]
            if their_name in saved:
                self._names.add(name)

    def store_layer(self, store: BlockStore, base: Layers, *, is_durable: bool = False) -> list[bytes]:
        """Returns the layer that brings `base` up to date, or [] if none is needed."""
        if not self._names:
            return []
        home = HomeFolder(self._files.roots, self._places)
        return snapshot_of_changes(store, home, self._names, Received(base, store).tree, is_durable=is_durable)


class FileRecords:
    """The records of one queue. The methods are thread-safe, and raise OSError and ShoalError."""

    def __init__(self, queue_id: str) -> None:
        self._directory = os.path.join(BlockStore().directory, "jobs", queue_id)
        self._locks: dict[int, threading.Lock] = {}

    def _read(self, job: int, name: str) -> dict[str, Any]:
        with contextlib.suppress(FileNotFoundError, BadFrame), open(f"{self._directory}/{job}/{name}", "rb") as file:
            return decode(file.read())
        return {}

    def _write(self, job: int, name: str, **fields: object) -> None:
        state_dirs.make_private_directory(folder := f"{self._directory}/{job}")
        write_whole_file(f"{folder}/{name}", pack_fields(fields), is_durable=True)
        state_dirs.sync_directory(folder)

    def pin_snapshot(self, job: int, files: FileSet) -> None:
        if self._read(job, _SNAPSHOT_PIN).get("layers") != [[*files.manifest]]:
            self._write(job, _SNAPSHOT_PIN, layers=[files.manifest])

    def store_of_copy(self, job: int, key: str) -> BlockStore:
        return BlockStore(f"{self._directory}/{job}/{key}{_BLOCKS_SUFFIX}")

    def choose_layers(
        self, task: JobId, key: str, files: FileSet, earlier: Sequence[Predecessor], *, is_retry: bool
    ) -> FillFolder:
        """Returns the request for a copy's files: the job's snapshot, with what its predecessors have changed."""
        self.pin_snapshot(task.job, files)
        request = FillFolder(key=key, layers=[files.manifest, *self._layers_of_earlier_jobs(task.job, files, earlier)])
        changes = self._changes_of(files, earlier if is_retry else ())
        changes.add(self._read_results(task).get("saved", {}), files)
        if files.mirrors_changes:
            request = request.replace(own_layer=changes.store_layer(self.store_of_copy(task.job, key), request.layers))
        elif own := changes.store_layer(BlockStore(), request.layers):  # Its node may be of 0.19.0.
            request = request.replace(layers=[*request.layers, own])
        if files.fetch:
            self._write(task.job, key + PIN_SUFFIX, layers=[*filter(None, (*request.layers, request.own_layer))])
        return request

    def _records_of(self, target: JobId) -> list[str]:
        if target.task is not None:
            return [f"{target.task}{_FETCHED_SUFFIX}"]
        names = state_dirs.list_directory(f"{self._directory}/{target.job}")
        return [name for name in names if name.endswith(_FETCHED_SUFFIX)]

    def _changes_of(self, files: FileSet, earlier: Sequence[Predecessor]) -> _ChangedNames:
        changes = _ChangedNames(files)
        for target, theirs in earlier:
            for record in self._records_of(target):
                changes.add(self._read(target.job, record).get("saved", {}), theirs)
        return changes

    def _layers_of_earlier_jobs(self, job: int, files: FileSet, earlier: Sequence[Predecessor]) -> Layers:
        paths = (f"{self._directory}/{each.job}/{name}" for each, _ in earlier for name in self._records_of(each))
        if not (versions := sorted((path, os.stat(path).st_mtime_ns) for path in paths if os.path.exists(path))):
            return []
        pin = f"{_AFTER_PREFIX}{digest_of(repr((files.manifest, versions)).encode()).hex()[:16]}{PIN_SUFFIX}"
        with self._locks.setdefault(job, threading.Lock()), BlockStore().in_use():
            if not self._read(job, pin):
                layer = self._changes_of(files, earlier).store_layer(BlockStore(), [files.manifest], is_durable=True)
                self._write(job, pin, layers=[layer] if layer else [])
            return self._read(job, pin)["layers"]

    def _read_results(self, task: JobId) -> dict[str, Any]:
        return self._read(task.job, f"{task.task}{_FETCHED_SUFFIX}")

    def names_changed_by(self, target: JobId) -> set[bytes]:
        return {name for each in self._records_of(target) for name in self._read(target.job, each).get("saved", {})}

    def create_saver(self, task: JobId, key: str, files: FileSet, tag: str) -> ResultSaver:
        layers = self._read(task.job, key + PIN_SUFFIX).get("layers", [files.manifest])
        saver = ResultSaver(files, Received(layers, self.store_of_copy(task.job, key)), key, tag)
        saver.own_digests = self._read_results(task).get("digests", {})
        return saver

    def record_results(self, task: JobId, saver: ResultSaver) -> None:
        if not (saver.may_replace and saver.changed):
            return
        with self._locks.setdefault(task.job, threading.Lock()):
            record = self._read_results(task)
            outdated = saver.outdated_names()
            saved = record.get("saved", {}) | {name: name for name in outdated}
            digests = {name: digest for name, digest in record.get("digests", {}).items() if name not in outdated}
            self._write(task.job, f"{task.task}{_FETCHED_SUFFIX}", saved=saved, digests=digests | saver.digests)

    def copies_with_records(self) -> Iterator[tuple[str, int]]:
        """Yields the key and the job of each copy that has not been released."""
        for job in self._recorded_jobs():
            for name in state_dirs.list_directory(f"{self._directory}/{job}"):
                key, suffix = os.path.splitext(name)
                if (
                    suffix in (PIN_SUFFIX, _BLOCKS_SUFFIX)
                    and name != _SNAPSHOT_PIN
                    and not key.startswith(_AFTER_PREFIX)
                ):
                    yield key, job

    def release_copy(self, job: int, key: str) -> None:
        """Deletes what only one copy has needed. Errors are ignored."""
        shutil.rmtree(self.store_of_copy(job, key).annex, ignore_errors=True)
        with contextlib.suppress(OSError):
            os.unlink(f"{self._directory}/{job}/{key}{PIN_SUFFIX}")

    def _recorded_jobs(self) -> Sequence[int]:
        return [int(name) for name in state_dirs.list_directory(self._directory) if name.isdecimal()]

    def remove_all_but(self, listed: Container[int]) -> None:
        for job in self._recorded_jobs():
            if job not in listed:
                shutil.rmtree(f"{self._directory}/{job}", ignore_errors=True)
