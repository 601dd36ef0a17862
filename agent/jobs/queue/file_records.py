"""`FileRecords`: what a queue remembers about the files of its jobs with `--send`.

Each job has the folder `jobs/QUEUE/JOB` in the block store, with these msgpack maps:

    snapshot.pin     keeps the job's snapshot while the job is listed
    after-HASH.pin   the snapshot of what the jobs before it have fetched; all its tasks get the same
    KEY.pin          the snapshots that one copy was sent, until its results are saved
    TASK.fetched     `saved` maps each result of the task's attempts to the name under which it is saved
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from ...errors import BadFrame
from ...protocol.frames import decode, pack_fields
from ..model.spec import FileSet
from ..sending.block_store import PIN_SUFFIX, BlockStore, write_whole_file
from ..sending.blocks import digest_of
from ..sending.home_side import Layers
from ..sending.snapshot import snapshot_of_results
from ..system import state_dirs
from .batch import JobId

_FETCHED_SUFFIX = ".fetched"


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
        if not self._read(job, "snapshot" + PIN_SUFFIX):
            self._write(job, "snapshot" + PIN_SUFFIX, layers=[files.manifest])

    def choose_layers(self, task: JobId, key: str, files: FileSet, earlier: Iterable[JobId]) -> Layers:
        """Returns the snapshots for a copy: the job's, what the `earlier` jobs fetched, and what its task has."""
        self.pin_snapshot(task.job, files)
        layers = [files.manifest, *self._layers_of_earlier_jobs(task.job, files, earlier)]
        if own := self._read(task.job, f"{task.task}{_FETCHED_SUFFIX}").get("saved"):
            layers.append(snapshot_of_results(files.root, own))
        if layers[1:]:
            self._write(task.job, key + PIN_SUFFIX, layers=layers)
        return layers

    def _layers_of_earlier_jobs(self, job: int, files: FileSet, earlier: Iterable[JobId]) -> Layers:
        # Of two results with one name the later counts, as in a shared folder.
        records = sorted(
            (os.stat(f"{self._directory}/{needed.job}/{name}").st_mtime_ns, needed.job, name)
            for needed in earlier
            for name in state_dirs.list_directory(f"{self._directory}/{needed.job}")
            if name.endswith(_FETCHED_SUFFIX) and (needed.task is None or name == f"{needed.task}{_FETCHED_SUFFIX}")
        )
        if not records:
            return []
        pin = f"after-{digest_of(repr(records).encode()).hex()[:16]}{PIN_SUFFIX}"
        with self._locks.setdefault(job, threading.Lock()):
            if not self._read(job, pin):
                saved = (self._read(needed, name).get("saved", {}) for _, needed, name in records)
                sources = {name: source for each in saved for name, source in each.items()}
                self._write(job, pin, layers=[snapshot_of_results(files.root, sources)])
            return self._read(job, pin)["layers"]

    def layers_sent(self, job: int, key: str, files: FileSet) -> Layers:
        return self._read(job, key + PIN_SUFFIX).get("layers", [files.manifest])

    def record_results(self, task: JobId, key: str, saved: Mapping[bytes, bytes]) -> None:
        name = f"{task.task}{_FETCHED_SUFFIX}"
        with self._locks.setdefault(task.job, threading.Lock()):
            if saved:
                self._write(task.job, name, saved={**self._read(task.job, name).get("saved", {}), **saved})
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._directory}/{task.job}/{key}{PIN_SUFFIX}")

    def recorded_jobs(self) -> Sequence[int]:
        return [int(name) for name in state_dirs.list_directory(self._directory) if name.isdecimal()]

    def remove_all_but(self, listed: Container[int]) -> None:
        for job in self.recorded_jobs():
            if job not in listed:
                shutil.rmtree(f"{self._directory}/{job}", ignore_errors=True)
