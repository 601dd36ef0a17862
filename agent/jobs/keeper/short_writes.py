"""Keeps a signal from cutting the output of a job whose command is Python.

A detached job gets PYTHONUNBUFFERED and a pipe. If a signal interrupts a large write to that pipe, Python drops the
rest. `python_startup/sitecustomize.py` prevents that, and reaches the interpreter through PYTHONPATH.

No other program may see that entry. Job scripts often say `PYTHONPATH=${PYTHONPATH:-src}`, or rely on the empty entry
in `PYTHONPATH=$PYTHONPATH:lib`, and either would stop finding its modules. So only an interpreter that the keeper
starts itself gets the entry, and removes it before the job's code runs.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re

from ..model.spec import CopyLaunch, Variables
from .executables import find_interpreter_line

_STARTUP_FOLDER = os.fsencode(os.path.join(os.path.dirname(__file__), "python_startup"))
_PYTHON = re.compile(rb"python(3(\.\d+t?)?)?")
# Matches the options with which Python ignores PYTHONPATH or `sitecustomize`, and would so leave the entry in place.
_IGNORES_STARTUP = re.compile(rb"-[a-zA-Z]*[EIS]")


def variables_for_whole_writes(launch: CopyLaunch, environment: Variables) -> dict[bytes, bytes]:
    """Returns the PYTHONPATH that makes an unbuffered Python complete its writes, or nothing for another command."""
    if not environment.get(b"PYTHONUNBUFFERED") or b":" in _STARTUP_FOLDER or not _is_python(launch, environment):
        return {}
    return {b"PYTHONPATH": b":".join(filter(None, (_STARTUP_FOLDER, environment.get(b"PYTHONPATH"))))}


def _is_python(launch: CopyLaunch, environment: Variables) -> bool:
    """Returns True if the command is a Python that will load `sitecustomize`, or a script with one in its `#!` line."""
    with contextlib.suppress(OSError, ValueError):  # the start of the command reports these
        program, *arguments = find_interpreter_line(launch, environment)
        # The values of `-W` and `-X` may stand between the options, so only a script, `-m` or `-c` ends them.
        options = itertools.takewhile(lambda word: word not in (b"-m", b"-c") and not word.endswith(b".py"), arguments)
        if _PYTHON.fullmatch(os.path.basename(program)):
            return not any(map(_IGNORES_STARTUP.match, options))
    return False
