"""Runs a program safely: no shell, no input, a new session, limited time and output, killed with its children."""

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Sequence

import attrs

from .leftovers import end_writers

# Default limit in seconds: enough for `--version` of a slow interpreter on a loaded machine.
PROGRAM_SECONDS = 3.0
# Default limit of the output in bytes; a version line needs less.
OUTPUT_BYTES = 64 * 1024
# Seconds between two checks whether the program has ended while its output is open. Usually both end together, so this
# is needed only when a child stays behind. A signal or pidfd would save nothing, and some systems lack them.
POLL_SECONDS = 0.02
# Limit of reads after the end of the program. Output that comes later is from a child.
_LATE = 3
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
        return _collected(child, time.monotonic() + seconds, limit)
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
        raise OSError(f"there is no user {NOBODY} to run it as") from missing
    return entry.pw_uid, entry.pw_gid


def _collected(child: subprocess.Popen[bytes], deadline: float, limit: int) -> ProgramAnswer:
    texts: dict[str, bytearray] = {"output": bytearray(), "errors": bytearray()}
    with selectors.DefaultSelector() as selector:
        for name, stream in (("output", child.stdout), ("errors", child.stderr)):
            if stream is not None:
                selector.register(stream, selectors.EVENT_READ, name)
        ended, late = False, 0
        while selector.get_map():
            left = deadline - time.monotonic()
            if left <= 0 and not ended:
                raise TimeoutError("did not end in time")
            ready = selector.select(0 if ended else min(left, POLL_SECONDS))
            if not ended:
                ended = _has_ended(child)
            elif ready:
                late += 1
                if late == _LATE:
                    _end_writers(selector)
            else:
                _end_writers(selector)
                break
            for key, _ in ready:
                if not _read_part(key.fd, texts[key.data], limit):
                    selector.unregister(key.fileobj)
    return ProgramAnswer(
        code=_ended_with(child, deadline),
        output=texts["output"].decode("utf-8", "replace"),
        errors=texts["errors"].decode("utf-8", "replace"),
    )


def _end_writers(selector: selectors.BaseSelector) -> None:
    """Kills the processes that still hold the output, after the program and its group have ended."""
    for key in selector.get_map().values():
        end_writers(key.fd)


def _read_part(descriptor: int, text: bytearray, limit: int) -> bool:
    """Appends available output to `text`. Returns False at EOF; raises OSError if `text` exceeds `limit` bytes."""
    part = os.read(descriptor, 65536)
    text += part
    if len(text) > limit:
        raise OSError(f"wrote more than {limit} bytes")
    return bool(part)


def _ended_with(child: subprocess.Popen[bytes], deadline: float) -> int:
    """Waits for the program after the end of its output, kills its children, and returns its status."""
    pause = POLL_SECONDS / 32
    while hasattr(os, "waitid") and not _has_ended(child):
        if time.monotonic() >= deadline:
            raise TimeoutError("did not end in time")
        time.sleep(pause)
        pause = min(2 * pause, POLL_SECONDS)
    try:
        return child.wait(max(0.0, deadline - time.monotonic()))
    except subprocess.TimeoutExpired as late:
        raise TimeoutError("did not end in time") from late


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
    """Kills what is left of the program's session, then reaps the program."""
    if child.returncode is None:
        _kill_group(child)
    for stream in (child.stdout, child.stderr):
        if stream is not None:
            stream.close()
    child.wait()
