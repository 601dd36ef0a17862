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

# Default timeout in seconds for a program. Even a slow interpreter on a loaded machine prints its version in this time.
PROGRAM_SECONDS = 3.0
# Default maximum number of bytes that a program may write to stdout, and to stderr. A version line needs far less.
MAX_OUTPUT_BYTES = 64 * 1024
# Interval in seconds at which to check whether the program has exited while its output pipes are still open. Usually
# the pipes close at the exit, so polling matters only if a child process keeps them open. A signal or a pidfd would
# save nothing, and some systems lack them.
POLL_SECONDS = 0.02
# Number of times that the output pipes are read after the program has exited. Any later output comes from its children.
_READS_AFTER_EXIT = 3
# Maximum number of bytes per read from an output pipe. This is a pipe's capacity, so one read empties the pipe.
_READ_BYTES = 64 * 1024
# Set once the application that embeds the agent has reaped a probe's child process, so that the child's exit status was
# lost. The flag is needed because `signal.getsignal` does not show whether a thread or C code reaps children.
_host_has_reaped = threading.Event()


@attrs.frozen
class ProgramAnswer:
    """The exit code, stdout (`output`) and stderr (`errors`) of a finished program.

    An exit code of -N means that signal N killed the program. Undecodable bytes in the output are replaced.
    """

    code: int
    output: str
    errors: str = ""


def run(
    argv: Sequence[str], *, seconds: float = PROGRAM_SECONDS, limit: int = MAX_OUTPUT_BYTES, unprivileged: bool = False
) -> ProgramAnswer:
    """Runs the command `argv` until it exits, and returns its exit code and output.

    With `unprivileged`, runs the command as the user `nobody` if this process is root.

    Returns when the program exits, even if a child process keeps the output pipes open. A child that holds the pipes is
    killed, even in another session. A child that has left the process group and closed the pipes counts as a service,
    and keeps running.

    Raises OSError if the program cannot start, or writes more than `limit` bytes to stdout or stderr. Raises
    TimeoutError (an OSError) after `seconds`.
    """
    deadline = time.monotonic() + seconds
    try:
        if not _needs_shell_to_get_exit_status():
            try:
                return _collect_output(RunningProgram(argv, unprivileged=unprivileged), deadline, limit)
            except ChildProcessError:
                _host_has_reaped.set()  # the exit status is lost, so run the program again, in a shell that reports it
        return _collect_output(ProgramInShell(argv, unprivileged=unprivileged), deadline, limit)
    except TimeoutError as timeout:
        raise TimeoutError(f"{timeout} (the limit is {seconds:g} s)") from None


def _needs_shell_to_get_exit_status() -> bool:
    """Returns True if programs must run in a shell that reports their exit status.

    That is needed if the application that embeds the agent may reap our child processes, which would lose their status.
    Returns False if the system has no shell.
    """
    may_reap = _host_has_reaped.is_set() or signal.getsignal(signal.SIGCHLD) != signal.SIG_DFL
    return may_reap and os.access(SHELL, os.X_OK)


def _collect_output(program: RunningProgram, deadline: float, max_bytes: int) -> ProgramAnswer:
    """Reads a program's output until its pipes close or it exits. Then waits for the exit code, and cleans up."""
    output, errors = bytearray(), bytearray()
    with contextlib.closing(program), selectors.DefaultSelector() as selector:
        for stream, buffer in zip(program.streams, (output, errors), strict=True):
            selector.register(stream, selectors.EVENT_READ, buffer)
        while selector.get_map() and program.poll() is None:
            _read_ready_streams(selector, min(_seconds_left(deadline), POLL_SECONDS), max_bytes)
        for _ in range(_READS_AFTER_EXIT):
            _read_ready_streams(selector, 0, max_bytes)
        # Kill leftover processes. The program's group has exited, so a pipe that is still open is held by a process in
        # another session.
        for key in selector.get_map().values():
            kill_pipe_writers(key.fd)
        code = _wait_for_exit_code(program, deadline)
    result = ProgramAnswer(code, output.decode(encoding_from_bom(output), "replace"), errors.decode("utf-8", "replace"))
    program.raise_if_not_started(result.errors)
    return result


def _read_ready_streams(selector: selectors.BaseSelector, seconds: float, max_bytes: int) -> None:
    """Waits up to `seconds` for output, and appends it to the streams' buffers.

    Raises OSError if a buffer grows beyond `max_bytes`.
    """
    for key, _ in selector.select(seconds):
        part = os.read(key.fd, _READ_BYTES)
        key.data.extend(part)
        if len(key.data) > max_bytes:
            raise OSError(f"the program wrote more than {max_bytes} bytes")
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
