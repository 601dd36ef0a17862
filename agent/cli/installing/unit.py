"""`UserUnit`: the files of one installed command, and the calls to the user's systemd.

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
import tempfile
import time
from pathlib import Path

from ... import __version__
from ...errors import Refused, ShoalError
from ...jobs import INSTALLED_FLAG
from ...jobs.detached.state_dirs import make_private_directory, sync_directory
from ...jobs.queue.process.inheritance import queue_environment
from ...jobs.system.ssh import shoal_command_line
from .installed_command import CommandStack

# In the home. The XDG variables do not move them, because systemd has not those of a login.
_FOLDERS, _UNITS = ".local/state/shoal/installed", ".config/systemd/user"
_COMMANDS, _START = "lines.json", "start"
# Seconds after which a running unit is in no loop of failing starts.
_STEADY_SECONDS = 10.0
# systemd.unit(5): %h is the home, %m the machine's id, and %N the unit's name.
_TEXT = f"""\
# Written by shoal's --install, and removed by --uninstall.
[Unit]
Description=%N
Documentation=man:shoal(1)
ConditionPathExists=%h/{_FOLDERS}/%m/%N/{_COMMANDS}
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh %h/{_FOLDERS}/%m/%N/{_START}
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
# For `handover`. Other units go without it, because their workers would inherit NOTIFY_SOCKET.
_OF_PROXY = "FileDescriptorStoreMax=1\nNotifyAccess=main\n"


class UserUnit:
    """The unit whose files on this machine are in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.name: str = folder.name
        self._service = f"{self.name}.service"
        self._version_file = runtime_directory() / f"{self.name}.version"

    @classmethod
    def of(cls, command: str, name: str) -> UserUnit:
        """Raises Refused if this machine has no systemd."""
        return cls(_machine_folder() / f"shoal-{command}-{name}")

    @classmethod
    def all_installed(cls) -> list[UserUnit]:
        """Returns this user's units on this machine."""
        with contextlib.suppress(Refused, OSError, KeyError):  # no systemd, or a user without an entry in passwd
            return [cls(path.parent) for path in sorted(_machine_folder().glob(f"*/{_COMMANDS}"))]
        return []

    @property
    def is_installed(self) -> bool:
        return self._folder.exists()

    def read(self) -> CommandStack:
        path = self._folder / _COMMANDS
        return CommandStack.of_json(path.read_bytes(), str(path)) if path.exists() else CommandStack()

    def store(self, stack: CommandStack) -> None:
        _write(self._folder / _COMMANDS, stack.to_json())

    def enable(self) -> None:
        # The interpreter may need these to start at all, or to find shoal. The locale decides how it reads paths.
        needed = (b"PYTHON", b"LD_LIBRARY_PATH", b"LANG", b"LC_")
        pairs = (b"=".join(pair) for pair in queue_environment().items() if pair[0].startswith(needed))
        exports = "".join(f"export {shlex.quote(os.fsdecode(pair))}\n" for pair in pairs)
        argv = shoal_command_line(INSTALLED_FLAG, str(self._folder))
        if sys.flags.ignore_environment:  # so that a queue which the unit starts ignores the user's PYTHONHOME too
            argv.insert(1, "-E")
        _write(self._folder / _START, f"{exports}exec {shlex.join(argv)}\n")
        text = _TEXT.format(more=_OF_PROXY if self.name.startswith("shoal-proxy-") else "")
        _write(_home() / _UNITS / self._service, text, mode=0o644)
        systemctl("enable", self._service)
        sync_directory(str(_home() / _UNITS / "default.target.wants"))

    def restart(self) -> None:
        systemctl("restart", "--no-block", self._service)

    def stop(self, *, waits: bool = True) -> None:
        if self._property("LoadState") != "not-found" or self._property("ActiveState") != "inactive":
            systemctl("stop", *([] if waits else ["--no-block"]), self._service)

    def runs_steadily(self) -> bool:
        if self._property("SubState") != "running":
            return False
        return time.monotonic() - int(self._property("ExecMainStartTimestampMonotonic")) / 1e6 > _STEADY_SECONDS

    def note_version(self) -> None:
        """Notes the release that runs in this unit, for `running_version`. The note lasts until a reboot."""
        with contextlib.suppress(OSError):
            self._version_file.write_text(__version__)

    def running_version(self) -> str | None:
        """Returns None if the unit does not run, and "" for a release before 0.7."""
        with contextlib.suppress(ShoalError, OSError):
            if self._property("SubState") == "running":
                return self._version_file.read_text() if self._version_file.exists() else ""
        return None

    def has_ended(self) -> bool:
        """Returns True if its last start is over, and no process runs."""
        return not self._property("Job") and self._property("SubState") in ("dead", "failed", "auto-restart")

    def remove(self) -> None:
        """Deletes the installed command's files and the unit file.

        The unit file is kept if another machine that shares this home directory still uses it.
        """
        shutil.rmtree(self._folder)
        self._version_file.unlink(missing_ok=True)
        if not any(self._folder.parents[1].glob(f"*/{self.name}/{_COMMANDS}")):
            for folder in (f"{_UNITS}/default.target.wants", _UNITS):
                (_home() / folder / self._service).unlink(missing_ok=True)

    def _property(self, name: str) -> str:
        return systemctl("show", "--value", f"--property={name}", self._service).strip()


def systemctl(*words: str) -> str:
    """Calls the user's systemd. Raises ShoalError."""
    argv = ["systemctl", "--user", *words]
    variables = {name: value for name, value in os.environ.items() if name != "DBUS_SESSION_BUS_ADDRESS"}
    variables["XDG_RUNTIME_DIR"] = str(runtime_directory())
    done = subprocess.run(argv, env=variables, capture_output=True, text=True, check=False)  # noqa: S603 - checked names
    if done.returncode:
        raise ShoalError(f"{shlex.join(argv)} failed: {done.stderr.strip()}")
    return done.stdout


def manager_groups() -> set[int] | None:
    """Returns the groups that the user's systemd got at its start, and gives to its units. None if it does not run."""
    argv = ["systemctl", "show", "--value", "--property=MainPID", f"user@{os.getuid()}.service"]
    with contextlib.suppress(OSError, ValueError):
        pid = int(subprocess.run(argv, capture_output=True, check=False).stdout)  # noqa: S603 - this user's id
        rows = (row.split() for row in Path(f"/proc/{pid}/status").read_text().splitlines())
        return {int(gid) for key, *values in rows if key in ("Gid:", "Groups:") for gid in values}
    return None


def runtime_directory() -> Path:
    """Returns the one that logind makes. After sudo or su, XDG_RUNTIME_DIR is missing or another user's."""
    return Path(f"/run/user/{os.getuid()}")


def _machine_folder() -> Path:
    """Raises Refused if this machine has no systemd (sd_booted(3))."""
    if not Path("/run/systemd/system").exists():
        hint = "let your own service manager run the command without --install"
        raise Refused("this machine does not run systemd, so nothing is changed", hint=hint)
    machine = Path("/etc/machine-id").read_text().strip()
    return _home() / _FOLDERS / machine


def _home() -> Path:
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def _write(path: Path, text: str, mode: int = 0o600) -> None:
    """Replaces a file, so that a power cut leaves the old content or the new."""
    make_private_directory(str(path.parent))
    descriptor, draft = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with open(descriptor, "wb") as file:  # noqa: PTH123 - no path
            os.fchmod(descriptor, mode)
            file.write(os.fsencode(text))
            file.flush()
            os.fsync(descriptor)
        Path(draft).replace(path)
    finally:
        Path(draft).unlink(missing_ok=True)
    sync_directory(str(path.parent))
