"""Installs and removes the files of the service. A dry run only prints the steps.

`shoal system install` and `shoal system uninstall` call it.
"""

from __future__ import annotations

import contextlib
import grp
import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path

from ..errors import NoPermission, Refused, ShoalError
from .file_writing import make_directory, write_temporary_sibling
from .service_files import (
    AGENT_ONLY_LINE,
    DROP_INS,
    JOB_SHUTDOWN_FILES,
    LOCAL_PATHS,
    PACKAGE_PATHS,
    SHUTDOWN_UNIT,
    STAY_UP_TARGET,
    ServiceFile,
    installed_paths,
)

# This directory exists on systems that run systemd (sd_booted(3)).
_BOOTED = Path("/run/systemd/system")
# Limit in seconds for one systemd command, so that a hung systemd does not block the installation forever.
_COMMAND_SECONDS = 60.0
# Limit of a #! line in Linux.
_LINE_BYTES = 256
_RELOAD = ("systemctl", "daemon-reload")
_AFTER_INSTALL = (
    ("systemd-sysusers", "/etc/sysusers.d/shoal.conf"),
    ("systemd-tmpfiles", "--create", "/etc/tmpfiles.d/shoal.conf"),
    _RELOAD,
)
# After an upgrade, shoal-shutdown.service may be active without having started the target.
_START_TARGET = ("systemctl", "start", "--job-mode=ignore-dependencies", STAY_UP_TARGET)
# An agent that has started without this unit would start it only at its own restart.
_START_SHUTDOWN_UNIT = ("systemctl", "start", "--no-block", SHUTDOWN_UNIT)
# The label kvm says that /dev/kvm can be opened, and most systems allow that only to this group. A line in
# shoal.sysusers would create the group where it is missing.
_JOIN_KVM = ("systemd-sysusers", "--inline", "m shoal kvm")
_BEFORE_REMOVAL = (("systemctl", "disable", "--now", "shoal-online.service", "shoal.socket", "shoal.service"),)


@contextlib.contextmanager
def _suggest_sudo_on_permission_error() -> Generator[None]:
    try:
        yield
    except PermissionError as error:
        path = error.filename2 or error.filename  # of a link or a rename, the second is the path that is written
        raise NoPermission(f"{path}: {error.strerror}", hint="use sudo") from error


class Installer:
    """Installs or removes the service's files under the directory `root`.

    `report` is called with one line per step. With `dry`, steps are reported but not done. systemd commands run only if
    `root` is `/` and the machine runs systemd.
    """

    def __init__(self, report: Callable[[str], object], root: Path = Path("/"), *, dry_run: bool = False) -> None:
        self._report = report
        self._root = root
        self._dry_run = dry_run
        self._job_shutdown_paths = [root / LOCAL_PATHS.units / name for name in JOB_SHUTDOWN_FILES]

    @_suggest_sudo_on_permission_error()
    def is_agent_only(self) -> bool:
        """Returns True if the last installation had --agent-only, also that of a package which is now removed."""
        unit = _read_if_exists(self._root / LOCAL_PATHS.units / "shoal.service") or b""
        return AGENT_ONLY_LINE.encode() in unit or all(map(_is_link_to_dev_null, self._job_shutdown_paths))

    @_suggest_sudo_on_permission_error()
    def install(self, files: Iterable[ServiceFile], *, agent_only: bool = False) -> None:
        """Writes files that are missing or differ. An existing configuration is not changed.

        `agent_only`: also removes the files for jobs that an earlier installation has written.

        Raises:
            NoPermission: this user cannot write under the root directory.
            ShoalError: a command of systemd failed; the message contains its output.
        """
        was_agent_only = self.is_agent_only()
        for file in files:
            path = self._root / file.path
            existing = _read_if_exists(path)
            if existing == file.content.encode():
                self._report(f"unchanged  {path}")
            elif existing is not None and file.is_config:
                self._report(f"kept       {path} (existing configuration)")
            else:
                self._report(f"{'written ' if existing is None else 'replaced'}   {path}")
                if not self._dry_run:
                    write_temporary_sibling(path, file.content, 0o644).replace(path)
        commands: list[Sequence[str]] = [*_AFTER_INSTALL]
        if agent_only:
            earlier = [path for path in self._job_shutdown_paths if path.exists()]
            self._stop_job_shutdown_units(earlier)
            self._remove_files(earlier)
        else:
            commands.append(_START_TARGET)
            if was_agent_only:
                commands.append(_START_SHUTDOWN_UNIT)
        if _group_exists("kvm"):
            commands.append(_JOIN_KVM)
        self._run_systemd_commands(commands)

    @_suggest_sudo_on_permission_error()
    def mask_job_shutdown_files(self) -> None:
        """Disables a package's files for jobs by links to /dev/null. An upgrade would bring deleted files back."""
        if own := [
            path for path in self._job_shutdown_paths if os.path.lexists(path) and not _is_link_to_dev_null(path)
        ]:
            raise Refused(f"{own[0]} overrides the package's file, and would be lost", hint="move it away first")
        for path in self._job_shutdown_paths:
            if _is_link_to_dev_null(path):
                self._report(f"unchanged  {path}")
                continue
            self._report(f"masked     {path}")
            if not self._dry_run:
                make_directory(path.parent)
                path.symlink_to(os.devnull)
        self._stop_job_shutdown_units(self._job_shutdown_paths)
        self._run_systemd_commands([_RELOAD])

    @_suggest_sudo_on_permission_error()
    def unmask_job_shutdown_files(self) -> None:
        if not (self._root / PACKAGE_PATHS.units / SHUTDOWN_UNIT).exists():
            raise Refused("this package has no files for jobs", hint="install one that was built without --agent-only")
        if masks := list(filter(_is_link_to_dev_null, self._job_shutdown_paths)):
            self._remove_files(masks)
            self._run_systemd_commands([_RELOAD, _START_TARGET, _START_SHUTDOWN_UNIT])

    @_suggest_sudo_on_permission_error()
    def uninstall(self) -> None:
        """Stops the service and removes its files. Keeps configuration, state and user, and prints their paths.

        Raises:
            NoPermission: this user cannot write under the root directory.
            ShoalError: a command of systemd failed.
        """
        existing = [self._root / path for path in installed_paths() if _read_if_exists(self._root / path) is not None]
        if any(path.name == "shoal.service" for path in existing):
            self._run_systemd_commands(_BEFORE_REMOVAL)
        self._stop_job_shutdown_units(existing)
        self._remove_files(existing)
        self._run_systemd_commands([_RELOAD])
        for name in ("etc/shoal", "var/lib/shoal"):
            if (self._root / name).exists():
                self._report(f"kept       {self._root / name} (your data; remove it by hand)")

    def _stop_job_shutdown_units(self, files: Iterable[Path]) -> None:
        """Stops the shutdown unit and its target, as far as they are among the files. That stops no job."""
        if units := [path.name for path in files if path.name in (SHUTDOWN_UNIT, STAY_UP_TARGET)]:
            self._run_systemd_commands([("systemctl", "stop", *units)])

    def _remove_files(self, paths: Iterable[Path]) -> None:
        for path in paths:
            self._report(f"removed    {path}")
            if not self._dry_run:
                path.unlink()
                if path.parent.name in DROP_INS:
                    with contextlib.suppress(OSError):  # the folder has other drop-ins
                        path.parent.rmdir()

    def _run_systemd_commands(self, commands: Sequence[Sequence[str]]) -> None:
        if self._root != Path("/") or not _BOOTED.exists():
            return
        for command in commands:
            self._report(f"ran        {shlex.join(command)}")
            if not self._dry_run:
                _run_command(command)


def _is_link_to_dev_null(path: Path) -> bool:
    return path.is_symlink() and path.readlink() == Path(os.devnull)


def _group_exists(name: str) -> bool:
    try:
        grp.getgrnam(name)
    except KeyError:
        return False
    return True


def check_service_user_can_run(program: Path) -> None:
    """Raises Refused if the user of the service cannot run `program`, or the Python that its first line names."""
    _check_world_accessible(program, program, "install shoal where all users can read it, such as in /opt/shoal")
    with program.open("rb") as file:
        first = file.readline(_LINE_BYTES)
    if first.startswith(b"#!") and (words := first[2:].split()):
        hint = "make /opt/shoal with a Python that all users can run, as docs/start/install.md shows"
        _check_world_accessible(program, Path(os.fsdecode(words[0])), hint)
    if program.parent == Path(sys.executable).parent:  # a copied interpreter still reads its library from there
        _check_world_accessible(
            program, Path(sys.base_prefix), "use a Python that all users can read; see docs/start/install.md"
        )


def _check_world_accessible(program: Path, needed: Path, hint: str) -> None:
    for path in (*reversed(needed.parents), *reversed(needed.resolve().parents), needed.resolve()):
        if not path.stat().st_mode & stat.S_IXOTH:
            raise Refused(
                f"the user of the service cannot run {program}: {path} is not accessible to other users", hint=hint
            )


def _run_command(command: Sequence[str]) -> None:
    try:
        done = subprocess.run(  # noqa: S603 - a fixed command of this module
            command,
            capture_output=True,
            text=True,
            check=False,
            timeout=_COMMAND_SECONDS,
            env=os.environ | {"LC_ALL": "C"},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ShoalError(f"{command[0]} failed: {error}") from error
    if done.returncode != 0:
        raise ShoalError(f"{' '.join(command)} failed: {(done.stderr or done.stdout).strip()}")


def _read_if_exists(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
