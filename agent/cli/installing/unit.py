"""Manages the files of an installed service, and controls its unit through `systemctl --user`.

The unit file does not contain the command, so arguments need no escaping of systemd's quotes, `%` or `$`. The command
is stored in a folder that is named after the machine's id. With a shared home directory, the unit therefore runs only
on machines that have such a folder, and each machine has its own command and interpreter.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

from ....capabilities.support.atomic_files import write_atomically
from ....capabilities.support.paths import is_present
from ... import __version__
from ...errors import Refused, ShoalError
from ...jobs import INSTALLED_FLAG
from ...jobs.queue.process.inheritance import queue_environment
from ...jobs.system.ssh import shoal_command_line
from ...jobs.system.state_dirs import make_private_directory, sync_directory
from .installed_command import CommandStack

# These paths are relative to the home directory. They ignore the XDG variables, because systemd does not have the
# variables of a login session.
_INSTALLED_DIRECTORY = ".local/state/shoal/installed"
_UNIT_DIRECTORY = ".config/systemd/user"
_COMMANDS_FILE = "lines.json"
_START_SCRIPT = "start"
# A unit that has been running for this long is assumed not to be in a crash loop.
_STEADY_SECONDS = 10.0
# In this unit file, systemd expands %h to the home directory, %m to the machine id, and %N to the unit's name (see
# systemd.unit(5)).
_UNIT_TEMPLATE = f"""\
# Written by shoal's --install, and removed by --uninstall.
[Unit]
Description=%N
Documentation=man:shoal(1)
ConditionPathExists=%h/{_INSTALLED_DIRECTORY}/%m/%N/{_COMMANDS_FILE}
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh %h/{_INSTALLED_DIRECTORY}/%m/%N/{_START_SCRIPT}
SyslogIdentifier=%N
Restart=always
RestartSec=2
# The user's queue and its workers may have begun in this unit, and must outlive it. So must a proxy that drains.
KillMode=process
OOMPolicy=continue
{{more}}
[Install]
WantedBy=default.target
"""
# These settings let systemd keep a proxy's listening socket open across restarts. Other units omit them, because their
# workers would inherit NOTIFY_SOCKET.
_PROXY_UNIT_SETTINGS = "FileDescriptorStoreMax=1\nNotifyAccess=main\n"


class UserUnit:
    """The systemd user unit of one installed service. `folder` holds its stored commands and its start script."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.name: str = folder.name
        self._service = f"{self.name}.service"
        self._version_file = runtime_directory() / f"{self.name}.version"

    @classmethod
    def for_command(cls, command: str, name: str) -> UserUnit:
        """Returns the unit `shoal-COMMAND-NAME`, whether installed or not. Raises Refused without systemd."""
        return cls(_installed_services_directory() / f"shoal-{command}-{name}")

    @classmethod
    def all_installed(cls) -> list[UserUnit]:
        """Returns the units of all services that this user has installed on this machine."""
        # Return no units if systemd is not running (Refused), a file is unreadable (OSError), or the user has no passwd
        # entry (KeyError).
        with contextlib.suppress(Refused, OSError, KeyError):
            return [cls(path.parent) for path in sorted(_installed_services_directory().glob(f"*/{_COMMANDS_FILE}"))]
        return []

    @property
    def is_installed(self) -> bool:
        return is_present(self._folder)

    def read_commands(self) -> CommandStack:
        """Returns the commands that are stored for this unit. The stack is empty if nothing is installed."""
        path = self._folder / _COMMANDS_FILE
        return CommandStack.from_json(path.read_bytes(), str(path)) if is_present(path) else CommandStack()

    def store_commands(self, stack: CommandStack) -> None:
        _write_text(self._folder / _COMMANDS_FILE, stack.to_json())

    def enable(self) -> None:
        """Writes the start script and the unit file, and enables the unit without starting it."""
        # Export the variables that Python may need in order to start and to find shoal. Include the locale, which
        # determines how Python decodes paths.
        needed_prefixes = (b"PYTHON", b"LD_LIBRARY_PATH", b"LANG", b"LC_")
        assignments = (
            name + b"=" + value for name, value in queue_environment().items() if name.startswith(needed_prefixes)
        )
        exports = "".join(f"export {shlex.quote(os.fsdecode(assignment))}\n" for assignment in assignments)
        argv = shoal_command_line(INSTALLED_FLAG, str(self._folder))
        if sys.flags.ignore_environment:
            # Pass on Python's -E flag, so that a job queue process that the unit starts also ignores PYTHONHOME.
            argv.insert(1, "-E")
        _write_text(self._folder / _START_SCRIPT, f"{exports}exec {shlex.join(argv)}\n")

        is_proxy = self.name.startswith("shoal-proxy-")
        unit_text = _UNIT_TEMPLATE.format(more=_PROXY_UNIT_SETTINGS if is_proxy else "")
        _write_text(_home_directory() / _UNIT_DIRECTORY / self._service, unit_text, mode=0o644)
        systemctl("enable", self._service)
        # Sync the directory, so that the symlink from `systemctl enable` is on disk.
        sync_directory(str(_home_directory() / _UNIT_DIRECTORY / "default.target.wants"))

    def restart(self) -> None:
        systemctl("restart", "--no-block", self._service)

    def stop(self, *, waits: bool = True) -> None:
        """Stops the systemd unit. Does nothing if the unit is inactive and systemd finds no unit file for it."""
        if (
            self._read_systemd_property("LoadState") != "not-found"
            or self._read_systemd_property("ActiveState") != "inactive"
        ):
            systemctl("stop", *([] if waits else ["--no-block"]), self._service)

    def is_running_steadily(self) -> bool:
        """Returns True if the unit has been running for long enough to rule out a crash loop."""
        if self._read_systemd_property("SubState") != "running":
            return False
        now = time.monotonic()
        started_at = int(self._read_systemd_property("ExecMainStartTimestampMonotonic")) / 1e6
        return now - started_at > _STEADY_SECONDS

    def record_running_version(self) -> None:
        """Records which shoal release runs in this unit, so that `shoal doctor` can report it.

        The file is in the user's runtime directory, so it does not survive a reboot.
        """
        with contextlib.suppress(OSError):
            self._version_file.write_text(__version__)

    def running_version(self) -> str | None:
        """Returns the shoal version that runs in this unit, or None if the unit is not running or cannot be queried.

        Returns "" if the unit has no file with its version.
        """
        with contextlib.suppress(ShoalError, OSError):
            if self._read_systemd_property("SubState") == "running":
                return self._version_file.read_text() if self._version_file.exists() else ""
        return None

    def has_ended(self) -> bool:
        """Returns True if the unit's process has exited, and systemd has no start or stop job pending for the unit."""
        if self._read_systemd_property("Job"):
            return False
        return self._read_systemd_property("SubState") in ("dead", "failed", "auto-restart")

    def remove(self) -> None:
        """Deletes the installed command's files and the unit file.

        The unit file is kept if another machine that shares this home directory still uses it.
        """
        shutil.rmtree(self._folder)
        self._version_file.unlink(missing_ok=True)
        if not any(self._folder.parents[1].glob(f"*/{self.name}/{_COMMANDS_FILE}")):
            for folder in (f"{_UNIT_DIRECTORY}/default.target.wants", _UNIT_DIRECTORY):
                (_home_directory() / folder / self._service).unlink(missing_ok=True)

    def _read_systemd_property(self, name: str) -> str:
        return systemctl("show", "--value", f"--property={name}", self._service).strip()


def systemctl(*arguments: str) -> str:
    """Runs `systemctl --user` with these arguments, and returns its stdout. Raises ShoalError if it fails."""
    argv = ["systemctl", "--user", *arguments]
    variables = {name: value for name, value in os.environ.items() if name != "DBUS_SESSION_BUS_ADDRESS"}
    variables["XDG_RUNTIME_DIR"] = str(runtime_directory())
    result = subprocess.run(argv, env=variables, capture_output=True, text=True, check=False)  # noqa: S603 - checked names
    if result.returncode:
        raise ShoalError(f"{shlex.join(argv)} failed: {result.stderr.strip()}")
    return result.stdout


def manager_groups() -> set[int] | None:
    """Returns the Unix group ids of the user's systemd instance, or None if that instance is not running.

    The instance got these groups when it started, and its units inherit them.
    """
    argv = ["systemctl", "show", "--value", "--property=MainPID", f"user@{os.getuid()}.service"]
    with contextlib.suppress(OSError, ValueError):
        pid = int(subprocess.run(argv, capture_output=True, check=False).stdout)  # noqa: S603 - this user's id
        rows = (row.split() for row in Path(f"/proc/{pid}/status").read_text().splitlines())
        return {int(gid) for key, *values in rows if key in ("Gid:", "Groups:") for gid in values}
    return None


def runtime_directory() -> Path:
    """Returns the runtime directory that logind creates for this user.

    XDG_RUNTIME_DIR is not used, because after sudo or su it is missing or belongs to another user.
    """
    return Path(f"/run/user/{os.getuid()}")


def _installed_services_directory() -> Path:
    """Returns the directory that holds this user's installed services for this machine.

    Raises Refused if this machine does not run systemd (see sd_booted(3)).
    """
    if not Path("/run/systemd/system").exists():
        hint = "let your own service manager run the command without --install"
        raise Refused("this machine does not run systemd, so nothing is changed", hint=hint)
    machine = Path("/etc/machine-id").read_text().strip()
    return _home_directory() / _INSTALLED_DIRECTORY / machine


def _home_directory() -> Path:
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def _write_text(path: Path, text: str, mode: int = 0o600) -> None:
    """Replaces a file atomically, and creates its folder if that is missing."""
    make_private_directory(str(path.parent))
    # Two installs of one service may run at once.
    write_atomically(path, os.fsencode(text), mode, draft_name=f".{path.name}.{os.urandom(6).hex()}")
