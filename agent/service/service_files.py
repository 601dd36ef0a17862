"""Paths and contents of the service's files, for packaging, installation and dry runs. Writes nothing."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import attrs

from ..config.example import example_config_text

# The start command in the shipped units, which searches PATH. An installed unit has the full path instead.
_BY_PATH = "/usr/bin/env shoal "
_QUEUE_UNIT = "shoal-queue.service"
SHUTDOWN_UNIT = "shoal-shutdown.service"
STAY_UP_TARGET = "shoal-stay-up.target"
# The families of units that stay up while jobs save at a shutdown. They need a drop-in, because After= would have to
# name each single login, interface or disk. Those whose start may never finish are ordered by way of the target.
_DROP_IN = "# At a shutdown, shoal's jobs save before {} stop.\n[Unit]\nBefore={}\n"
DROP_INS = {
    "session-.scope.d": _DROP_IN.format("the logins", SHUTDOWN_UNIT),
    "user@.service.d": _DROP_IN.format("the logins", SHUTDOWN_UNIT),
    "wg-quick@.service.d": _DROP_IN.format("the VPNs", STAY_UP_TARGET),
    "mount.d": _DROP_IN.format("the mounts", STAY_UP_TARGET),
}
# The files that only let jobs save at a shutdown, relative to the folder of units. --agent-only leaves them out.
JOB_SHUTDOWN_FILES = (SHUTDOWN_UNIT, STAY_UP_TARGET, *(f"{folder}/shoal.conf" for folder in DROP_INS))
# This line in shoal.service records that choice, so never reword it. The mere lack of the files would not do, because
# releases before 0.12.0 had none.
AGENT_ONLY_LINE = "# Installed with --agent-only. Later installations keep that, unless you pass --with-jobs.\n"


@attrs.frozen
class InstallPaths:
    """The directories of one kind of installation, relative to the root."""

    units: str
    user_units: str
    sysusers: str
    tmpfiles: str
    share: str
    zsh: str

    def man_page_or_completion_path(self, name: str) -> str:
        """Returns the install path of a manual page (`name` such as `shoal.1`) or completion script (`bash`)."""
        scripts = {
            "bash": f"{self.share}/bash-completion/completions/shoal",
            "zsh": f"{self.zsh}/_shoal",
            "fish": f"{self.share}/fish/vendor_completions.d/shoal.fish",
        }
        return scripts.get(name, f"{self.share}/man/man{name[-1]}/{name}")


# The paths of an installation by an administrator. These files have priority over those of a package.
LOCAL_PATHS = InstallPaths(
    units="etc/systemd/system",
    user_units="etc/systemd/user",
    sysusers="etc/sysusers.d",
    tmpfiles="etc/tmpfiles.d",
    share="usr/local/share",
    zsh="usr/local/share/zsh/site-functions",
)
PACKAGE_PATHS = InstallPaths(
    units="usr/lib/systemd/system",
    user_units="usr/lib/systemd/user",
    sysusers="usr/lib/sysusers.d",
    tmpfiles="usr/lib/tmpfiles.d",
    share="usr/share",
    zsh="usr/share/zsh/vendor-completions",
)


@attrs.frozen
class ServiceFile:
    """A file to install; `path` is relative to the root. With `is_config`, an existing file is never overwritten."""

    path: str
    content: str
    is_config: bool = False


def build_service_files(
    program: Path, documents: Mapping[str, str], paths: InstallPaths = LOCAL_PATHS
) -> list[ServiceFile]:
    """Returns all files to install.

    `program`: the `shoal` executable that the units run. `documents`: manual pages and completion scripts by name.
    """
    return [
        *(
            ServiceFile(f"{paths.units}/{unit}", _read_bundled_file(unit).replace(_BY_PATH, f"{program} "))
            for unit in ("shoal.service", "shoal-online.service", SHUTDOWN_UNIT, "shoal.socket", STAY_UP_TARGET)
        ),
        *(ServiceFile(f"{paths.units}/{folder}/shoal.conf", content) for folder, content in DROP_INS.items()),
        ServiceFile(
            f"{paths.user_units}/{_QUEUE_UNIT}", _read_bundled_file(_QUEUE_UNIT).replace(_BY_PATH, f"{program} ")
        ),
        ServiceFile(f"{paths.sysusers}/shoal.conf", _read_bundled_file("shoal.sysusers")),
        ServiceFile(f"{paths.tmpfiles}/shoal.conf", _read_bundled_file("shoal.tmpfiles")),
        ServiceFile("etc/shoal/shoal.toml", example_config_text(), is_config=True),
        *(ServiceFile(paths.man_page_or_completion_path(name), content) for name, content in documents.items()),
    ]


def agent_only_files(files: Iterable[ServiceFile], paths: InstallPaths = LOCAL_PATHS) -> list[ServiceFile]:
    """Returns the files for --agent-only, with which shoal changes no other unit."""
    left_out = {f"{paths.units}/{name}" for name in JOB_SHUTDOWN_FILES}
    kept: list[ServiceFile] = []
    for file in files:
        if file.path == f"{paths.units}/shoal.service":
            kept.append(ServiceFile(file.path, AGENT_ONLY_LINE + file.content.replace(f" {SHUTDOWN_UNIT}", "")))
        elif file.path not in left_out:
            kept.append(file)
    return kept


def installed_paths() -> list[str]:
    """Returns all paths of an installation by an administrator, except the configuration."""
    names = ("shoal.1", "shoal.toml.5", "bash", "zsh", "fish")
    return [file.path for file in build_service_files(Path(), dict.fromkeys(names, "")) if not file.is_config]


def _read_bundled_file(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")
