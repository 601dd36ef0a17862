"""Measures the space that sent files and the copies of jobs take on this machine."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import NamedTuple

from ..system import state_dirs
from .block_store import BlockStore
from .job_folder import STAGE_SUFFIXES


class DiskUse(NamedTuple):
    """A folder of the `kind` "store", "copy" if its job has not ended or been fetched, or else "kept output"."""

    kind: str
    bytes: int
    path: str


def list_disk_use() -> Iterator[DiskUse]:
    yield DiskUse("store", _size_of(store := BlockStore().directory), store)
    for name in state_dirs.list_directory(work := state_dirs.work_directory("")):
        if os.path.isdir(path := os.path.join(work, name)):
            is_in_use = any(os.path.exists(os.fsencode(path) + suffix) for suffix in STAGE_SUFFIXES)
            yield DiskUse("copy" if is_in_use else "kept output", _size_of(path), path)


def _size_of(top: str) -> int:
    size = 0
    for folder, _, names in os.walk(top):
        for name in names:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(folder, name)).st_blocks * 512
    return size
