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
    """A folder of the `kind` "store", "copy" if its job has not ended or been fetched, or else "kept output".

    `ran_as` is the name under which its job knew it, if that still leads there.
    """

    kind: str
    bytes: int
    path: str
    ran_as: str = ""


def list_disk_use() -> Iterator[DiskUse]:
    yield DiskUse("store", _size_of(store := BlockStore().directory), store)
    paths = [*map(state_dirs.work_directory, state_dirs.list_directory(state_dirs.work_directory("")))]
    links = {os.path.realpath(path): path for path in paths if os.path.islink(path)}
    for path in paths:
        if os.path.isdir(path) and not os.path.islink(path):
            link = links.get(os.path.realpath(path), "")
            if any(os.path.exists(os.fsencode(each) + suffix) for each in (path, link) for suffix in STAGE_SUFFIXES):
                yield DiskUse("copy", _size_of(path), path)
            else:
                yield DiskUse("kept output", _size_of(path), path, os.path.basename(link))


def _size_of(top: str) -> int:
    size = 0
    for folder, _, names in os.walk(top):
        for name in names:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(folder, name)).st_blocks * 512
    return size
