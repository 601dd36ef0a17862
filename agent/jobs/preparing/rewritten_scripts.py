"""Notices a program that writes one script anew for each job, although an earlier job may still read that file.

A script that runs in place is compared with the job's copy only before its start. The interpreter reads the file a
moment later, and `multiprocessing` reads it again for each child. Python's `submit` warns by this module.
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

# The last jobs of this process that may run in place: the script's path, the hash of its text, and `Job.wait`.
_submitted: deque[tuple[bytes, int, Callable[[float], object]]] = deque(maxlen=1000)


def remember_script(batch: BatchJob, wait: Callable[[float], object]) -> None:
    if batch.script and is_executable_with_content(path := _script_path(batch), batch.script):
        _submitted.append((path, hash(batch.script), wait))


def rewritten_script_warnings(batch: BatchJob) -> list[str]:
    """Returns a warning if an unfinished job has this script with another text. It is the same for a whole sweep."""
    path = _script_path(batch) if batch.script else b""
    for entry in reversed(_submitted.copy()):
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
            _submitted.remove(entry)
    return []


def _script_path(batch: BatchJob) -> bytes:
    return os.path.realpath(os.path.join(batch.spec.directory, batch.spec.arguments[batch.script_at]))
