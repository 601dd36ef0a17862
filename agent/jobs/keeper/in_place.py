"""Decides on the job's node whether to run a script from its original file, or from the copy stored with the job.

Running the original file ("in place") lets the script find the files beside it. But the job must run what was
submitted, so the stored copy is used if the two differ in any way.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

# Shell code that runs before a batch script, to define what Slurm would provide (see `slurm.shell`). The redirection
# keeps those definitions out of the trace of `bash -x`. Errors still reach the log through descriptor 9.
SLURM_PROLOGUE = '{ eval "$SHOAL_SLURM"; } 9>&2 2>/dev/null; '
_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh", "ash"})
# Shells that source the stored copy of a script, and not the original file. They read a script while they run it, so an
# edit of the original could corrupt the run, and they show a script its path only in `$0`, which shoal can set.
# Other shells source the original: they read it whole at once, and a script may get its path from BASH_SOURCE.
_SHELLS_THAT_SOURCE_COPY = frozenset({"sh", "dash", "ash"})
# The start of the usual test by which a script detects that it is sourced. A script with this test would skip its work.
_IS_SOURCED_TEST = b"(return"


def posix_shell_name(interpreter: Sequence[str]) -> str:
    """Returns the shell with the syntax of sh that the words of a `#!` line name, also behind `env`; otherwise ""."""
    return next((name for name in map(os.path.basename, " ".join(interpreter).split()) if name in _SHELLS), "")


def in_place_command(
    arguments: Sequence[bytes], script_index: int, text: bytes, copy_path: bytes
) -> list[bytes] | None:
    """Returns the command that runs the script `arguments[at]` in place; None if the copy must run instead.

    `text` is the content of the file `copy_path`.
    """
    interpreter, (path, *rest) = arguments[:script_index], arguments[script_index:]
    if not is_executable_with_content(path, text):
        return None
    if not (shell := posix_shell_name([os.fsdecode(word) for word in interpreter])):
        return [*arguments]
    line = b" ".join(interpreter)
    if _IS_SOURCED_TEST in text or re.search(rb"""["'$\\]""", line):  # only `env -S` itself can split such a line
        return None
    # The file lacks the prologue, so the shell gets that as its command, and reads the script from there.
    # With -c, bash reads ~/.bashrc in a login by ssh. Only a script with -i asks for that file.
    line = re.sub(rb"\bbash(?=\s|$)(?!.*\s-[a-zA-Z]*i)", b"bash --norc", line)
    command = [*(word for word in line.split() if word not in (b"-", b"--")), b"-c"]
    if shell in _SHELLS_THAT_SOURCE_COPY:
        return [*command, b". '%s'" % copy_path.replace(b"'", b"'\\''"), path, *rest]
    return [*command, SLURM_PROLOGUE.encode() + b'. "$0"', path if b"/" in path else b"./" + path, *rest]


def is_executable_with_content(path: bytes, copy_text: bytes) -> bool:
    """Returns True if the file is executable and equals the job's stored copy, apart from the copy's Slurm prologue."""
    content = copy_text.replace(SLURM_PROLOGUE.encode(), b"", 1)
    if os.path.isfile(path) and os.access(path, os.X_OK):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return file.read(len(content) + 1) == content
    return False
