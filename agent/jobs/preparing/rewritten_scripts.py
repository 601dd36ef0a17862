"""Detects a program that rewrites the same script file for each job, while an earlier job may still read the file.

A script that runs from its original path is compared with the job's stored copy only before it starts. The interpreter
reads the file a moment later, and `multiprocessing` reads it again for each child. Python's `submit` issues the
warning.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...errors import DeadlinePassed, ShoalError
from ..keeper.in_place import is_executable_with_content

if TYPE_CHECKING:
    from ..queue.batch import BatchJob

# The latest jobs that this process submitted and that may run their script from its original path. Each entry has the
# script's path, the hash of its text, and the job's `wait` method.
_submitted_scripts: deque[tuple[bytes, int, Callable[[float], object]]] = deque(maxlen=1000)


def remember_script(batch: BatchJob, wait: Callable[[float], object]) -> None:
    """Records a submitted job for `rewritten_script_warnings`, if the job may run its script from the original path."""
    if batch.script and is_executable_with_content(path := _script_path(batch), batch.script):
        _submitted_scripts.append((path, hash(batch.script), wait))


def rewritten_script_warnings(batch: BatchJob) -> list[str]:
    """Returns a warning if the script has changed since an earlier job, which is still unfinished, was submitted.

    The text names no job, so a loop of submissions gets the same warning each time.
    """
    path = _script_path(batch) if batch.script else b""
    for entry in reversed(_submitted_scripts.copy()):
        if entry[0] != path or entry[1] == hash(batch.script):
            continue
        try:
            entry[2](0)
        except DeadlinePassed:
            what = f"{os.fsdecode(path)} has changed while an earlier job of it is unfinished and may run the new text"
            return [f"{what}; give each job its own file, or remove the executable bit, so that each job runs a copy"]
        except ShoalError:
            pass
        with contextlib.suppress(ValueError):  # another thread was first
            _submitted_scripts.remove(entry)
    return []


def _script_path(batch: BatchJob) -> bytes:
    return os.path.realpath(os.path.join(batch.spec.directory, batch.spec.arguments[batch.script_at]))
