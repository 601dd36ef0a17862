"""Runs a program safely: no shell, no input, a new session, limited time and output, killed with its children.

`software/tools` and `software/label_files` call it as `facades.run`.
"""

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Sequence

import attrs

from ...values.saved_text import encoding_of
from .fork_delays import PROGRAM_STARTS
from .leftovers import end_writers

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
NOBODY = "nobody"
# The environment of started programs: English messages and a standard PATH, nothing from the agent.
PLAIN_ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C", "LANG": "C"}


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
    user, group = _nobody() if unprivileged else (None, None)
    with PROGRAM_STARTS.step():
        child = subprocess.Popen(  # noqa: S603 - an argv list, never a shell
            list(argv),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd="/",
            env=PLAIN_ENVIRONMENT,
            start_new_session=True,
            user=user,
            group=group,
            extra_groups=[] if user is not None else None,
        )
    try:
        return _collect(child, time.monotonic() + seconds, limit)
    except TimeoutError as late:
        raise TimeoutError(f"{late} (the limit is {seconds:g} s)") from None
    finally:
        _end(child)


def _nobody() -> tuple[int | None, int | None]:
    """Returns user and group of nobody; (None, None) if this process cannot switch users."""
    if getattr(os, "geteuid", lambda: 1)() != 0:
        return None, None
    import pwd

    try:
        entry = pwd.getpwnam(NOBODY)
    except KeyError as missing:
        raise OSError(f"cannot run the program as the user {NOBODY!r}: that user does not exist") from missing
    return entry.pw_uid, entry.pw_gid


def _collect(child: subprocess.Popen[bytes], deadline: float, limit: int) -> ProgramAnswer:
    """Reads the output until its end or the end of the program, and waits for the exit code."""
    output, errors = bytearray(), bytearray()
    with selectors.DefaultSelector() as selector:
        for stream, text in ((child.stdout, output), (child.stderr, errors)):
            if stream is not None:
                selector.register(stream, selectors.EVENT_READ, text)
        while selector.get_map() and not _has_ended(child):
            _read_ready(selector, min(_seconds_left(deadline), POLL_SECONDS), limit)
        for _ in range(_LATE_READS):
            _read_ready(selector, 0, limit)
        # The program and its group have ended. A stream that is still open is held by a process in another session.
        for key in selector.get_map().values():
            end_writers(key.fd)
    code = _exit_code(child, deadline)
    return ProgramAnswer(code, output.decode(encoding_of(output), "replace"), errors.decode("utf-8", "replace"))


def _read_ready(selector: selectors.BaseSelector, seconds: float, limit: int) -> None:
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


def _exit_code(child: subprocess.Popen[bytes], deadline: float) -> int:
    """Waits for the program after the end of its output, kills its children, and returns its status."""
    pause = POLL_SECONDS / 32
    while hasattr(os, "waitid") and not _has_ended(child):
        time.sleep(min(pause, _seconds_left(deadline)))
        pause = min(2 * pause, POLL_SECONDS)
    try:
        return child.wait(max(0.0, deadline - time.monotonic()))
    except subprocess.TimeoutExpired as late:
        raise TimeoutError("the program did not end in time") from late


def _has_ended(child: subprocess.Popen[bytes]) -> bool:
    """Returns True if the program has ended, and then kills its children.

    The program is left unreaped, so its process group id cannot be reused before the group is killed.
    """
    if not hasattr(os, "waitid") or os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        return False
    _kill_group(child)
    return True


def _kill_group(child: subprocess.Popen[bytes]) -> None:
    try:
        os.killpg(child.pid, signal.SIGKILL)
    except (ProcessLookupError, PermissionError):
        child.kill()


def _end(child: subprocess.Popen[bytes]) -> None:
    """Kills what is left of the program's process group, then reaps the program."""
    if child.returncode is None:
        _kill_group(child)
    for stream in (child.stdout, child.stderr):
        if stream is not None:
            stream.close()
    child.wait()
