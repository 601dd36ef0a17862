"""Lets a process outlive the login that starts it, even on systems where systemd kills a user's processes at logout.

According to logind.conf(5), `KillUserProcesses` stops a session's scope when the session ends. The user's own systemd
instance stops with the last session, unless lingering is enabled for the user.
"""

from __future__ import annotations

import os
import pwd
import re

from ..system import processes
from .systemd_tools import OOM_CONTINUE, OOM_POLICY, command_output, command_prefix_for_new_systemd_scope

_ASK_LOGIND = (
    "busctl", "--timeout=2", "get-property", "org.freedesktop.login1", "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager", "KillUserProcesses",
)  # fmt: skip
_NEW_SCOPE = (
    "busctl", "--user", "--timeout=2", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))",
)  # fmt: skip
# Number of attempts to move processes into a new scope. systemd refuses the whole list if one process has just exited.
_MOVE_TRIES = 30
_ESCAPED = re.compile(rb"/shoal-[0-9a-f]{16}\.scope")
_SESSION = r"/session-\w+\.scope"
# Matches the cgroups of a login session and of a tmux pane. systemd sends SIGHUP when it stops these scopes, because
# they have SendSIGHUP=yes (see systemd.kill(5)).
_HUNG_UP = rf"{_SESSION}|/tmux-spawn-[\w-]+\.scope"
# Matches the cgroup of a desktop terminal or a tmux pane, which is a scope in the user's own systemd instance.
_TERMINAL = r"/user@.*\.scope"
_ADVICE = "systemd ends your processes at logout; to keep them, run: loginctl enable-linger"


def command_prefix_to_survive_logout() -> tuple[list[str], str]:
    """Returns the words to put before a command so that it survives the logout, and a warning if it will not."""
    cgroups = processes.read_proc_file("self", "cgroup").decode(errors="replace")
    is_killed_with_session = bool(re.search(_SESSION, cgroups)) and command_output(*_ASK_LOGIND) == b"b true\n"
    is_in_user_systemd = "/user@" in cgroups
    if not is_killed_with_session and not is_in_user_systemd:
        return [], ""
    if not is_linger_enabled():
        # Without lingering, the process cannot survive the logout. Still move it out of a terminal's systemd scope,
        # because systemd stops that whole scope if the OOM killer kills any process in it.
        if re.search(_TERMINAL, cgroups):
            return command_prefix_for_new_systemd_scope(), _ADVICE
        return [], _ADVICE
    prefix = command_prefix_for_new_systemd_scope()
    if not prefix and is_killed_with_session:
        return [], "systemd ends your processes at logout, and systemd-run --user does not work"
    return prefix, ""


def is_in_login_scope() -> bool:
    """Returns True in a login session or a tmux pane. There, a shutdown sends SIGHUP right after SIGTERM."""
    return re.search(_HUNG_UP.encode(), processes.read_proc_file("self", "cgroup")) is not None


class LoginSessionDetacher:
    """Moves this process and its descendants out of the login session, so that they survive the logout.

    That becomes possible once the user runs `loginctl enable-linger`. The class acts only if `warning` is the advice to
    run that command.
    """

    def __init__(self, warning: str) -> None:
        self._tries_left = _MOVE_TRIES if warning == _ADVICE else 0

    def try_leave_session(self) -> bool:
        """Asks systemd to move the processes that are still in the session. Returns True once, when all have moved.

        systemd moves the processes only after it has replied, and may fail then. So only a later call sees the success.
        """
        if not (self._tries_left and is_linger_enabled()):
            return False
        descendants = [pid for pid, entry in processes.own_descendants().items() if not entry.is_zombie]
        cgroups = {pid: processes.read_proc_file(pid, "cgroup") for pid in (os.getpid(), *descendants)}
        pids_to_move = [pid for pid, text in cgroups.items() if text and not _ESCAPED.search(text)]
        if not pids_to_move:
            self._tries_left = 0
            return True
        self._tries_left -= 1
        _move_to_new_systemd_scope(pids_to_move)
        return False


def _move_to_new_systemd_scope(pids: list[int]) -> bool:
    name = f"shoal-{os.urandom(8).hex()}.scope"
    members = ("PIDs", "au", *map(str, (len(pids), *pids)))
    # Each list of properties begins with its length. An older systemd refuses OOMPolicy, so try again without it.
    attempts = (("2", *members, OOM_POLICY, "s", OOM_CONTINUE), ("1", *members))
    return any(command_output(*_NEW_SCOPE, name, "fail", *properties, "0") is not None for properties in attempts)


def is_linger_enabled() -> bool:
    try:
        return os.path.exists(f"/var/lib/systemd/linger/{pwd.getpwuid(os.getuid()).pw_name}")
    except KeyError:
        return False
