"""Chooses the systemd unit in which a job queue starts, and tells the user what follows from that choice.

A queue stays in the cgroup of the command that starts it, and so do its jobs on this machine. If that command runs in a
service, such as JupyterHub or a timer's, all those jobs are lost when the service stops. But some programs rely on the
service's limits. So a queue leaves a system service only on request, with SHOAL_QUEUE_SCOPE=user.
"""

from __future__ import annotations

import os
import re

from ....errors import UsageError
from ...detached import logout, state_dirs
from ...detached.systemd_tools import command_output, new_scope_prefix
from ...system import processes
from ..files import connect_to_queue, peer_pid

_VARIABLE = "SHOAL_QUEUE_SCOPE"
_USER = "user"
_REQUEST = f"{_VARIABLE}={_USER}"
# Outside a login, loginctl needs the user's name.
_ENABLE_LINGER = "loginctl enable-linger $USER"
# This directory exists on systems that run systemd (sd_booted(3)).
_BOOTED = "/run/systemd/system"
# The values of KillMode with which a stop ends all processes of a service. cron and sshd spare their children.
_KILLS_ALL = (b"control-group\n", b"mixed\n")


class _SystemdUnit:
    """The systemd unit of a process."""

    def __init__(self, pid: int) -> None:
        cgroups = processes.read_proc_file(pid, "cgroup").decode(errors="replace")
        # systemd uses cgroup v2, which is listed last, or its own hierarchy of v1. The unused one may be mounted too.
        paths = re.findall(r"(?m)^\d+:(?:name=systemd)?:(/.+)", cgroups)
        path = paths[-1] if paths else ""
        units = [part for part in path.split("/") if part.endswith((".service", ".scope"))]
        self.is_of_user: bool = len(units) > 1 and units[0].startswith("user@")
        """True if the user's own systemd manages the unit."""
        if self.is_of_user:
            del units[0]
        self.name: str = units[0] if units else ""
        """Empty if the process has exited, or is in no unit."""

    def kills_all_on_stop(self) -> bool:
        """Returns True for a service whose stop ends all its processes."""
        if not self.name.endswith(".service"):
            return False
        systemctl = ["systemctl"]
        if self.is_of_user:
            systemctl = [*_user_systemd_prefix(), "systemctl", "--user"]
        return command_output(*systemctl, "show", "--value", "--property=KillMode", "--", self.name) in _KILLS_ALL


def check_scope_variable() -> None:
    """Raises UsageError if SHOAL_QUEUE_SCOPE has an unknown value. An empty variable counts as unset."""
    value = os.environ.get(_VARIABLE, "")
    if value not in ("", _USER):
        raise UsageError(f"{_VARIABLE}: expected {_USER!r}, got {value!r}", hint=f"set {_REQUEST}, or unset it")


def queue_scope_prefix() -> list[str]:
    """Returns the words to put before the command of a new queue. Raises UsageError."""
    check_scope_variable()
    if words := logout.logout_survival_prefix()[0]:
        return words
    if _is_user_scope_requested() and not _user_scope_obstacle():
        return new_scope_prefix(*_user_systemd_prefix())
    return []


def scope_warnings(node_id: str) -> list[str]:
    """Returns the reason if the user has asked for a scope, and the queue of this node runs without one."""
    if not _is_user_scope_requested():
        return []
    unit = _SystemdUnit(_queue_pid(node_id))
    if unit.is_of_user and logout.is_linger_enabled() and not unit.kills_all_on_stop():
        return []
    if obstacle := _user_scope_obstacle():
        reason = obstacle
    elif not new_scope_prefix(*_user_systemd_prefix()):
        reason = f"systemd-run --user does not work; see: systemctl status user@{os.getuid()}"
    elif unit.name:
        reason = f"your job queue already runs in {unit.name}, and stays there until it has no more work"
    else:  # the queue has finished its work meanwhile
        return []
    return [f"{_REQUEST} has no effect: {reason}"]


def enclosing_service_hints(node_id: str) -> list[str]:
    """Returns a hint if the queue of this node, and so its jobs on this machine, will stop with a service."""
    pid = _queue_pid(node_id)
    unit = _SystemdUnit(pid)
    if not unit.kills_all_on_stop():
        return []
    danger = f"your jobs on this machine run inside {unit.name}, and are lost when it stops"
    if unit.is_of_user:
        remedy = f"run: {_ENABLE_LINGER}"
    elif _has_private_mounts(pid):
        remedy = "submit your first job over ssh"
    elif _is_user_scope_requested():  # `scope_warnings` says what is missing
        return [danger]
    elif logout.is_linger_enabled():
        remedy = f"set {_REQUEST} in that service"
    else:
        remedy = f"set {_REQUEST} in that service, and run: {_ENABLE_LINGER}"
    return [f"{danger}; to start your next job queue outside it, {remedy}"]


def _is_user_scope_requested() -> bool:
    return os.environ.get(_VARIABLE) == _USER


def _user_scope_obstacle() -> str:
    """Returns the reason why this process must not start a queue in a scope, or ""."""
    if not os.path.isdir(_BOOTED):
        return "systemd does not run here"
    # A scope keeps the mounts. So later jobs would get the service's deleted /tmp, or its read-only disks.
    if _has_private_mounts(os.getpid()):
        owner = _SystemdUnit(os.getpid()).name or "this process"
        return f"{owner} has private mounts (such as PrivateTmp), which all your later jobs would inherit"
    if not logout.is_linger_enabled():
        return f"lingering is off for your user; run: {_ENABLE_LINGER}"
    return ""


def _has_private_mounts(pid: int) -> bool:
    """Compares the mount namespace with that of init. Only root may read /proc/1/ns, but a mount's id is unique too."""
    own = _root_mount(pid)
    if of_init := _root_mount(1):
        return own[:1] != of_init[:1]
    # The option hidepid of /proc hides init. systemd makes a service's private mounts slaves of the machine's.
    return any(field.startswith(b"master:") for field in own)


def _root_mount(pid: int) -> list[bytes]:
    """Returns the fields of `/` in mountinfo, which begin with the mount's id (proc(5)); none for a hidden process."""
    for line in processes.read_proc_file(pid, "mountinfo").splitlines():
        fields = line.split()
        if fields[4:5] == [b"/"]:
            return fields
    return []


def _user_systemd_prefix() -> list[str]:
    """Returns the words with which a tool finds the user's systemd. A system service lacks this variable."""
    return ["/usr/bin/env", f"XDG_RUNTIME_DIR=/run/user/{os.getuid()}"]


def _queue_pid(node_id: str) -> int:
    """Returns 0 if no queue runs, or if it is outside this container."""
    try:
        with connect_to_queue(state_dirs.node_directory(node_id)) as connection:
            return peer_pid(connection)
    except OSError:
        return 0
