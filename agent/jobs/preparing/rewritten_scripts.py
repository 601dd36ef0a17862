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


def record_submitted_script(batch: BatchJob, wait: Callable[[float], object]) -> None:
    """Records a submitted job that may run its script from the original path, to detect a later rewrite."""
    if batch.script and is_executable_with_content(path := _script_path(batch), batch.script):
        _submitted_scripts.append((path, hash(batch.script), wait))


def warnings_if_script_changed_since_earlier_job(batch: BatchJob) -> list[str]:
    """Returns a warning if an unfinished job was submitted with an older version of this job's script file.

    That job may end up running the new version. The warning omits the job's id, so that Python does not print a
    different warning for each submission in a loop.
    """
    path = _script_path(batch) if batch.script else b""
    for entry in reversed(_submitted_scripts.copy()):
        earlier_path, earlier_hash, wait_for_job = entry
        if earlier_path != path or earlier_hash == hash(batch.script):
            continue
        try:
            wait_for_job(0)
        except DeadlinePassed:  # the earlier job is unfinished
            what = f"{os.fsdecode(path)} has changed while an earlier job of it is unfinished and may run the new text"
            return [f"{what}; give each job its own file, or remove the executable bit, so that each job runs a copy"]
        except ShoalError:
            pass
        # Forget the earlier job, which has ended or cannot be queried. Another thread may have removed it already.
        with contextlib.suppress(ValueError):
            _submitted_scripts.remove(entry)
    return []


def _script_path(batch: BatchJob) -> bytes:
    return os.path.realpath(os.path.join(batch.spec.directory, batch.spec.arguments[batch.script_at]))
