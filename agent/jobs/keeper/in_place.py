"""Chooses on the job's node between a script's own file and the copy that came with the job.

In place, a script finds the files beside it. But it must be what was submitted, so any difference means the copy.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

# Gives a shell script what Slurm would (see `slurm.shell`).
# The redirection keeps the definitions out of the trace of `bash -x`. Errors still reach the log through 9.
SLURM_PROLOGUE = '{ eval "$SHOAL_SLURM"; } 9>&2 2>/dev/null; '
_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh", "ash"})
# These tell a script its place only in `$0`, and read a file while they run it. So they read the copy, which is safe
# from edits. The others read a whole file at `.`, and a script may ask them for its name, as with BASH_SOURCE.
_PLAIN_SHELLS = frozenset({"sh", "dash", "ash"})
# A script with this test skips its work if `.` reads it.
_ASKS_IF_SOURCED = b"(return"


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
    if _ASKS_IF_SOURCED in text or re.search(rb"""["'$\\]""", line):  # only `env -S` itself can split such a line
        return None
    # The file lacks the prologue, so the shell gets that as its command, and reads the script from there.
    # With -c, bash reads ~/.bashrc in a login by ssh. Only a script with -i asks for that file.
    line = re.sub(rb"\bbash(?=\s|$)(?!.*\s-[a-zA-Z]*i)", b"bash --norc", line)
    command = [*(word for word in line.split() if word not in (b"-", b"--")), b"-c"]
    if shell in _PLAIN_SHELLS:
        return [*command, b". '%s'" % copy_path.replace(b"'", b"'\\''"), path, *rest]
    return [*command, SLURM_PROLOGUE.encode() + b'. "$0"', path if b"/" in path else b"./" + path, *rest]


def is_executable_with_content(path: bytes, text: bytes) -> bool:
    """Returns True if the file is executable, and is the script of which a job has the copy `text`."""
    content = text.replace(SLURM_PROLOGUE.encode(), b"", 1)
    if os.path.isfile(path) and os.access(path, os.X_OK):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return file.read(len(content) + 1) == content
    return False
