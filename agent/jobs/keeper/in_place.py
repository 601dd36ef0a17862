"""Builds the command that runs a job's script under its original path ("in place"), with Slurm's variables.

`detached/job_script` decides when to use it.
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
# With these shells, a job runs the copy of its script that was stored at submission. They read a script bit by bit, so
# an edit of the original could corrupt the run. The script does not notice, because shoal sets `$0` to the original
# path. Other shells run the original file: they read it whole at once, and BASH_SOURCE would reveal a copy's path.
_SHELLS_THAT_SOURCE_COPY = frozenset({"sh", "dash", "ash"})
# Scripts commonly use `(return ...)` to detect that they are sourced, and then skip their work. So shoal must not
# source a script that contains this text.
_IS_SOURCED_TEST = b"(return"


def posix_shell_name(interpreter: Sequence[str]) -> str:
    """Returns the name of the sh-compatible shell in the words of a `#!` line, even after `env`, or "" if none."""
    names = map(os.path.basename, " ".join(interpreter).split())
    return next((name for name in names if name in _SHELLS), "")


def command_to_run_script_at_original_path(
    arguments: Sequence[bytes], script_index: int, copy_text: bytes, copy_path: bytes
) -> list[bytes] | None:
    """Returns a command that runs a job's script under its original path, or None if the script cannot run so.

    `arguments[script_index]` is the original path, and the words before it are the interpreter. `copy_path` and
    `copy_text` are the path and the content of the copy that was stored when the job was submitted.
    """
    interpreter = arguments[:script_index]
    path, *script_arguments = arguments[script_index:]
    shell = posix_shell_name([os.fsdecode(word) for word in interpreter])
    if not shell:
        return [*arguments]

    # A shell script needs the code that defines Slurm's variables, which only the stored copy contains. So build `SHELL
    # -c COMMAND`, where COMMAND runs that code and sources the script.
    interpreter_line = b" ".join(interpreter)
    # Give up on a `#!` line with quotes, variables or escapes, because only `env -S` itself can split it into words.
    if _IS_SOURCED_TEST in copy_text or re.search(rb"""["'$\\]""", interpreter_line):
        return None
    # Under ssh, `bash -c` reads ~/.bashrc. Prevent that, unless the script asks for that file with the option -i.
    interpreter_line = re.sub(rb"\bbash(?=\s|$)(?!.*\s-[a-zA-Z]*i)", b"bash --norc", interpreter_line)
    shell_words = [word for word in interpreter_line.split() if word not in (b"-", b"--")]

    # The word after the command of `-c` becomes the script's `$0`.
    if reads_only_saved_copy(interpreter):
        source_copy = b". '%s'" % copy_path.replace(b"'", b"'\\''")
        return [*shell_words, b"-c", source_copy, path, *script_arguments]
    source_original = SLURM_PROLOGUE.encode() + b'. "$0"'
    explicit_path = path if b"/" in path else b"./" + path
    return [*shell_words, b"-c", source_original, explicit_path, *script_arguments]


def reads_only_saved_copy(interpreter: Sequence[bytes]) -> bool:
    """Returns True if the command for this interpreter takes only the script's name from the original file."""
    return posix_shell_name([os.fsdecode(word) for word in interpreter]) in _SHELLS_THAT_SOURCE_COPY


def is_executable_with_content(path: bytes, copy_text: bytes) -> bool:
    """Returns True if the file is executable, and still has the text of the script that was submitted.

    The Slurm setup code that shoal has inserted into `copy_text` is ignored.
    """
    content = copy_text.replace(SLURM_PROLOGUE.encode(), b"", 1)
    if os.path.isfile(path) and os.access(path, os.X_OK):
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return file.read(len(content) + 1) == content
    return False
