"""Chooses the systemd unit in which a job queue starts, and tells the user what follows from that choice.

A queue stays in the cgroup of the command that starts it, and so do its jobs on this machine. If that command runs in a
service, such as JupyterHub or a timer's, all those jobs would be lost when the service stops. So the queue of a user
with lingering starts in a scope of its own, which gets the service's limits, because administrators rely on those.
systemd enforces them only with cgroup v2, and `CPUQuota` only if `user@.service` has `Delegate=cpu`.

With SHOAL_QUEUE_SCOPE=user the scope has no limits, and with an empty value the queue stays in a system service.
"""

from __future__ import annotations

import math
import os
import re

from ....errors import UsageError
from ...detached import logout
from ...detached.systemd_tools import command_output, command_prefix_for_new_systemd_scope
from ...system import processes, state_dirs
from ...system.mounts import MountEntry, read_mounts
from ..files import connect_to_queue, peer_pid

_SCOPE_VARIABLE = "SHOAL_QUEUE_SCOPE"
_USER_SCOPE = "user"
_USER_SCOPE_SETTING = f"{_SCOPE_VARIABLE}={_USER_SCOPE}"
# The command that lets a user's processes outlive logout. It names the user, as loginctl requires outside a login.
_ENABLE_LINGER = "loginctl enable-linger $USER"
# This directory exists on systems that run systemd (sd_booted(3)).
_BOOTED = "/run/systemd/system"
# The values of systemd's KillMode with which stopping a service kills all its processes. cron and sshd use other
# values, so their children survive a stop.
_KILL_ALL_MODES = ("control-group", "mixed")
# The units in which `systemctl show` prints a time span, such as `1min 4s`, in seconds (systemd.time(7)).
_SECONDS_PER_UNIT = {"h": 3600, "min": 60, "s": 1, "ms": 1e-3, "us": 1e-6}


class _SystemdUnit:
    """The systemd unit of a process."""

    def __init__(self, pid: int) -> None:
        cgroups = processes.read_proc_file(pid, "cgroup").decode(errors="replace")
        # Take the last match: systemd uses either cgroup v2, which is listed last, or its own v1 hierarchy. The
        # hierarchy that it does not use may be mounted too.
        paths = re.findall(r"(?m)^\d+:(?:name=systemd)?:(/.+)", cgroups)
        path = paths[-1] if paths else ""
        units = [part for part in path.split("/") if part.endswith((".service", ".scope"))]
        self.is_user_unit: bool = len(units) > 1 and units[0].startswith("user@")
        """True if the user's own systemd manages the unit."""
        if self.is_user_unit:
            del units[0]
        self.name: str = units[0] if units else ""
        """The unit's name. It is empty if the process has exited, or is in no unit."""

    def kills_all_on_stop(self) -> bool:
        """Returns True if the unit is a service, and stopping it kills all its processes."""
        return self.name.endswith(".service") and self._read_properties("KillMode").get("KillMode") in _KILL_ALL_MODES

    def limits(self) -> list[str]:
        """Returns the unit's limits on memory, CPU time and tasks, as settings such as `CPUQuota=150%`."""
        values = self._read_properties("MemoryMax", "TasksMax", "CPUQuotaPerSecUSec")
        settings = [f"{name}={values[name]}" for name in ("MemoryMax", "TasksMax") if values.get(name, "").isdigit()]
        if parts := re.findall(r"([\d.]+)(h|min|s|ms|us)\b", values.get("CPUQuotaPerSecUSec", "")):
            cpus = sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts)
            settings.append(f"CPUQuota={math.ceil(round(cpus * 100, 4))}%")
        return settings

    def _read_properties(self, *names: str) -> dict[str, str]:
        systemctl = ["systemctl"]
        if self.is_user_unit:
            systemctl = [*_command_prefix_for_user_systemd(), "systemctl", "--user"]
        text = command_output(*systemctl, "show", f"--property={','.join(names)}", "--", self.name) or b""
        return dict(re.findall(r"(?m)^(\w+)=(.*)", text.decode(errors="replace")))


def validate_systemd_scope_env_var() -> None:
    """Raises UsageError if SHOAL_QUEUE_SCOPE has an unknown value."""
    value = os.environ.get(_SCOPE_VARIABLE, "")
    if value not in ("", _USER_SCOPE):
        raise UsageError(
            f"{_SCOPE_VARIABLE}: expected {_USER_SCOPE!r}, got {value!r}",
            hint=f"set {_USER_SCOPE_SETTING}, or unset it",
        )


def systemd_scope_command_prefix() -> list[str]:
    """Returns the command prefix that starts a new queue in its own systemd scope, or [] for none.

    Raises UsageError.
    """
    validate_systemd_scope_env_var()
    if _SCOPE_VARIABLE not in os.environ and not _why_user_scope_is_unavailable():
        unit = _SystemdUnit(os.getpid())
        if unit.kills_all_on_stop():
            return command_prefix_for_new_systemd_scope(*_command_prefix_for_user_systemd(), settings=unit.limits())
    if words := logout.command_prefix_to_survive_logout()[0]:
        return words
    if _is_user_scope_requested() and not _why_user_scope_is_unavailable():
        return command_prefix_for_new_systemd_scope(*_command_prefix_for_user_systemd())
    return []


def ineffective_systemd_scope_warnings(node_id: str) -> list[str]:
    """Returns a warning with the reason if SHOAL_QUEUE_SCOPE=user is set, but has no effect on this node's queue."""
    if not _is_user_scope_requested():
        return []
    unit = _SystemdUnit(_queue_pid(node_id))
    if unit.is_user_unit and logout.is_linger_enabled() and not unit.kills_all_on_stop():
        return []
    if obstacle := _why_user_scope_is_unavailable():
        reason = obstacle
    elif not command_prefix_for_new_systemd_scope(*_command_prefix_for_user_systemd()):
        reason = f"systemd-run --user does not work; see: systemctl status user@{os.getuid()}"
    elif unit.name:
        reason = f"your job queue already runs in {unit.name}, and stays there until it has no more work"
    else:  # the queue has finished its work meanwhile
        return []
    return [f"{_USER_SCOPE_SETTING} has no effect: {reason}"]


def hints_if_queue_runs_in_systemd_service(node_id: str) -> list[str]:
    """Returns a hint if this node's queue runs inside a systemd service whose stop would kill its local jobs."""
    pid = _queue_pid(node_id)
    unit = _SystemdUnit(pid)
    if not unit.kills_all_on_stop():
        return []
    danger = f"your jobs on this machine run inside {unit.name}, and are lost when it stops"
    if unit.is_user_unit:
        remedy = f"run: {_ENABLE_LINGER}"
    elif _has_private_mounts(pid):
        remedy = "submit your first job over ssh"
    elif os.environ.get(_SCOPE_VARIABLE) == "":
        remedy = f"unset {_SCOPE_VARIABLE}"
    elif logout.is_linger_enabled():
        return [danger]
    else:
        remedy = f"run: {_ENABLE_LINGER}"
    return [f"{danger}; to start your next job queue outside it, {remedy}"]


def _is_user_scope_requested() -> bool:
    return os.environ.get(_SCOPE_VARIABLE) == _USER_SCOPE


def _why_user_scope_is_unavailable() -> str:
    """Returns the reason why this process must not start a queue in a systemd user scope, or "" if it may."""
    if not os.path.isdir(_BOOTED):
        return "systemd does not run here"
    # A new scope keeps this process's mounts, so later jobs would inherit a service's deleted /tmp or read-only disks.
    if _has_private_mounts(os.getpid()):
        owner = _SystemdUnit(os.getpid()).name or "this process"
        return f"{owner} has private mounts (such as PrivateTmp), which all your later jobs would inherit"
    if not logout.is_linger_enabled():
        return f"lingering is off for your user; run: {_ENABLE_LINGER}"
    return ""


def _has_private_mounts(pid: int) -> bool:
    """Returns True if a process is in a different mount namespace than init.

    Only root may read /proc/1/ns, so this compares the ids of the root mounts, which differ between namespaces.
    """
    own = _root_mount(pid)
    if init_mount := _root_mount(1):
        return own is None or own.mount_id != init_mount.mount_id
    # Process 1 cannot be inspected if /proc is mounted with hidepid. In that case, check whether the root is a slave
    # mount, which is how systemd sets up a service's private mounts.
    return own is not None and own.is_slave


def _root_mount(pid: int) -> MountEntry | None:
    """Returns the mount at `/`, or None for a hidden process."""
    return next((mount for mount in read_mounts(pid) if mount.point == b"/"), None)


def _command_prefix_for_user_systemd() -> list[str]:
    """Returns a command prefix that sets XDG_RUNTIME_DIR, which tools need in order to find the user's systemd.

    That variable is not set inside a system service.
    """
    return ["/usr/bin/env", f"XDG_RUNTIME_DIR=/run/user/{os.getuid()}"]


def _queue_pid(node_id: str) -> int:
    """Returns the pid of this node's job queue, or 0 if no queue runs or the queue is outside this container."""
    try:
        with connect_to_queue(state_dirs.node_directory(node_id)) as connection:
            return peer_pid(connection)
    except OSError:
        return 0
