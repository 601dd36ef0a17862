"""Lets a process outlive the login that starts it, also where systemd ends a user's processes at logout.

logind.conf(5): with KillUserProcesses, a session's scope ends with the session. The user's own systemd ends with the
last session, unless the user lingers.
"""

from __future__ import annotations

import os
import pwd
import re

from ..system import processes
from .systemd_tools import OOM_CONTINUE, OOM_POLICY, command_output, new_scope_prefix

_ASK_LOGIND = (
    "busctl", "--timeout=2", "get-property", "org.freedesktop.login1", "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager", "KillUserProcesses",
)  # fmt: skip
_NEW_SCOPE = (
    "busctl", "--user", "--timeout=2", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))",
)  # fmt: skip
# systemd refuses the whole list if one of the processes has just ended.
_MOVE_TRIES = 30
_ESCAPED = re.compile(rb"/shoal-[0-9a-f]{16}\.scope")
_SESSION = r"/session-\w+\.scope"
# The scopes that logind makes for a login and tmux for a pane. Both have SendSIGHUP=yes (systemd.kill(5)).
_HUNG_UP = rf"{_SESSION}|/tmux-spawn-[\w-]+\.scope"
# The scope of a desktop's terminal or a tmux pane, in the user's own systemd.
_TERMINAL = r"/user@.*\.scope"
_ADVICE = "systemd ends your processes at logout; to keep them, run: loginctl enable-linger"


def logout_survival_prefix() -> tuple[list[str], str]:
    """Returns the words to put before a command so that it survives the logout, and a warning if it will not."""
    cgroups = processes.read_proc_file("self", "cgroup").decode(errors="replace")
    is_doomed = bool(re.search(_SESSION, cgroups)) and command_output(*_ASK_LOGIND) == b"b true\n"
    if not is_doomed and "/user@" not in cgroups:
        return [], ""
    if not is_linger_enabled():
        if re.search(_TERMINAL, cgroups):  # no scope survives the logout, but an own one survives an OOM kill
            return new_scope_prefix(), _ADVICE
        return [], _ADVICE
    if not (words := new_scope_prefix()):
        return [], "systemd ends your processes at logout, and systemd-run --user does not work" if is_doomed else ""
    return words, ""


def is_in_login_scope() -> bool:
    """Returns True if systemd sends this process SIGHUP right after SIGTERM at a shutdown."""
    return re.search(_HUNG_UP.encode(), processes.read_proc_file("self", "cgroup")) is not None


class SessionScopeEscape:
    """Moves a process that was warned, and its descendants, out of the session once the user has taken the advice."""

    def __init__(self, warning: str) -> None:
        self._tries_left = _MOVE_TRIES if warning == _ADVICE else 0

    def try_leave_session(self) -> bool:
        """Returns True once, when all have arrived. systemd moves them only after its answer, and may fail then."""
        if not (self._tries_left and is_linger_enabled()):
            return False
        living = [pid for pid, entry in processes.own_descendants().items() if not entry.is_zombie]
        cgroups = {pid: processes.read_proc_file(pid, "cgroup") for pid in (os.getpid(), *living)}
        if not (behind := [pid for pid, text in cgroups.items() if text and not _ESCAPED.search(text)]):
            self._tries_left = 0
            return True
        self._tries_left -= 1
        _move_to_new_scope(behind)
        return False


def _move_to_new_scope(pids: list[int]) -> bool:
    name = f"shoal-{os.urandom(8).hex()}.scope"
    members = ("PIDs", "au", *map(str, (len(pids), *pids)))
    ways = (("2", *members, OOM_POLICY, "s", OOM_CONTINUE), ("1", *members))
    return any(command_output(*_NEW_SCOPE, name, "fail", *properties, "0") is not None for properties in ways)


def is_linger_enabled() -> bool:
    try:
        return os.path.exists(f"/var/lib/systemd/linger/{pwd.getpwuid(os.getuid()).pw_name}")
    except KeyError:
        return False
