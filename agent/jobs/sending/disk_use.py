"""Measures the space that sent files and the copies of jobs take on this machine."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import NamedTuple

from ..system import state_dirs
from .block_store import BlockStore
from .job_folder import PARENT_SUFFIX, STAGE_SUFFIXES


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
    paths = [*filter(None, map(_path_to_list, state_dirs.list_directory(state_dirs.work_directory(""))))]
    links = {os.path.realpath(path): path for path in paths if os.path.islink(path)}
    for path in paths:
        if os.path.isdir(path) and not os.path.islink(path):
            link = links.get(os.path.realpath(path), "")
            if any(os.path.exists(os.fsencode(each) + suffix) for each in (path, link) for suffix in STAGE_SUFFIXES):
                yield DiskUse("copy", _size_of(path), path)
            else:
                yield DiskUse("kept output", _size_of(path), path, os.path.basename(link))


def _path_to_list(name: str) -> str:
    """Returns the copy that an entry of the work folder stands for, or "" if it only holds the link to one."""
    path = state_dirs.work_directory(name)
    if name.endswith(PARENT_SUFFIX):
        has_output = any(not os.path.islink(f"{path}/{each}") for each in state_dirs.list_directory(path))
        return path if has_output else ""
    return nested if "-" in name and os.path.lexists(nested := f"{path}/{name}") else path


def _size_of(top: str) -> int:
    size = 0
    for folder, _, names in os.walk(top):
        for name in names:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(folder, name)).st_blocks * 512
    return size
