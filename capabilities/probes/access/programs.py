"""Runs an external program safely.

The program gets no input and runs in a new session. Its run time and output are limited, and its children are killed
with it. The probes in `software/tools` and `software/label_files` use this module through `facades.run`.
"""

import contextlib
import os
import selectors
import signal
import threading
import time
from collections.abc import Sequence

import attrs

from ...support.saved_text import encoding_from_bom
from .leftover_processes import kill_pipe_writers
from .running_programs import SHELL, ProgramInShell, RunningProgram

# Default limit in seconds: enough for `--version` of a slow interpreter on a loaded machine.
PROGRAM_SECONDS = 3.0
# Default limit of the output in bytes; a version line needs less.
OUTPUT_BYTES = 64 * 1024
# Seconds between two checks whether the program has ended while its output is open. Usually both end together, so this
# is needed only when a child stays behind. A signal or pidfd would save nothing, and some systems lack them.
POLL_SECONDS = 0.02
# Limit of reads after the end of the program. Output that comes later is from a child.
_LATE_READS = 3
# Limit of one read in bytes. It is the size of a pipe, so one read empties it.
_READ_BYTES = 64 * 1024
# Set once the application that embeds the agent has reaped a probe's child process, so that the child's exit status was
# lost. The flag is needed because `signal.getsignal` does not show whether a thread or C code reaps children.
_host_has_reaped = threading.Event()


@attrs.frozen
class ProgramAnswer:
    """Exit code of a program (negative: killed by this signal), and its output with undecodable bytes replaced."""

    code: int
    output: str
    errors: str = ""


def run(
    argv: Sequence[str], *, seconds: float = PROGRAM_SECONDS, limit: int = OUTPUT_BYTES, unprivileged: bool = False
) -> ProgramAnswer:
    """Runs `argv` to its end. `unprivileged`: as the user nobody, if this process may switch users.

    Returns when the program ends, even if a child keeps the output open. Such children are killed, also in another
    session. A child that closed the output is a service, and continues to run.

    Raises OSError when the program cannot start or writes more than `limit` bytes to stdout or stderr. Raises
    TimeoutError (an OSError) after `seconds`.
    """
    deadline = time.monotonic() + seconds
    try:
        if not _needs_shell():
            try:
                return _collect_output(RunningProgram(argv, unprivileged=unprivileged), deadline, limit)
            except ChildProcessError:
                _host_has_reaped.set()  # the exit status is lost, so run the program again, in a shell that reports it
        return _collect_output(ProgramInShell(argv, unprivileged=unprivileged), deadline, limit)
    except TimeoutError as late:
        raise TimeoutError(f"{late} (the limit is {seconds:g} s)") from None


def _needs_shell() -> bool:
    """Returns True if programs must run in a shell that reports their exit status.

    That is needed if the application that embeds the agent may reap our child processes, which would lose their status.
    Returns False if the system has no shell.
    """
    may_reap = _host_has_reaped.is_set() or signal.getsignal(signal.SIGCHLD) != signal.SIG_DFL
    return may_reap and os.access(SHELL, os.X_OK)


def _collect_output(program: RunningProgram, deadline: float, limit: int) -> ProgramAnswer:
    """Reads a program's output until its pipes close or it exits. Then waits for the exit code, and cleans up."""
    output, errors = bytearray(), bytearray()
    with contextlib.closing(program), selectors.DefaultSelector() as selector:
        for stream, text in zip(program.streams, (output, errors), strict=True):
            selector.register(stream, selectors.EVENT_READ, text)
        while selector.get_map() and program.poll() is None:
            _read_ready_streams(selector, min(_seconds_left(deadline), POLL_SECONDS), limit)
        for _ in range(_LATE_READS):
            _read_ready_streams(selector, 0, limit)
        # The program and its group have ended. A stream that is still open is held by a process in another session.
        for key in selector.get_map().values():
            kill_pipe_writers(key.fd)
        code = _wait_for_exit_code(program, deadline)
    answer = ProgramAnswer(code, output.decode(encoding_from_bom(output), "replace"), errors.decode("utf-8", "replace"))
    program.raise_if_not_started(answer.errors)
    return answer


def _read_ready_streams(selector: selectors.BaseSelector, seconds: float, limit: int) -> None:
    """Waits up to `seconds` for output, and appends it to the streams' buffers. Raises OSError above `limit` bytes."""
    for key, _ in selector.select(seconds):
        part = os.read(key.fd, _READ_BYTES)
        key.data.extend(part)
        if len(key.data) > limit:
            raise OSError(f"the program wrote more than {limit} bytes")
        if not part:
            selector.unregister(key.fileobj)


def _seconds_left(deadline: float) -> float:
    """Returns the seconds until the deadline. Raises TimeoutError when it has passed."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError("the program did not end in time")
    return left


def _wait_for_exit_code(program: RunningProgram, deadline: float) -> int:
    """Waits for a program whose output has ended to exit, and returns its exit code."""
    pause = POLL_SECONDS / 32
    while (code := program.poll()) is None:
        time.sleep(min(pause, _seconds_left(deadline)))
        pause = min(2 * pause, POLL_SECONDS)
    return code
