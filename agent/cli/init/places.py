"""Locates a node's configuration directory and state directory.

The locations depend on who runs the agent: the systemd service and root use system directories, and other users use XDG
directories in their home. `--config` selects any other directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import shlex
from pathlib import Path

import attrs

from ...config.key_file import CREDENTIAL_NAME
from ...config.sources import DEFAULT_DIRECTORY, config_path_from_flag_or_env, find_config_files

_SYSTEM_STATE = Path("/var/lib/shoal")
_SERVICE_USER = "shoal"
CREDENTIAL_STORE = Path("/etc/credstore")


@attrs.frozen(kw_only=True)
class Places:
    """The configuration directory and the state directory of a node."""

    config: Path
    state: Path
    is_service: bool = False
    """True if the agent's systemd service is installed and reads this configuration directory."""

    @property
    def flag(self) -> str:
        """The text " --config DIR" to append to a suggested `shoal` command, or "" if DIR is this user's default."""
        is_default = self.config == (
            Path(DEFAULT_DIRECTORY) if os.geteuid() == 0 else _locate_user_directories().config
        )
        return "" if is_default else f" --config {shlex.quote(str(self.config))}"

    @property
    def start_line(self) -> str:
        """The shell command that starts the agent with this configuration, for use in messages."""
        return "systemctl restart shoal" if self.is_service else f"shoal run{self.flag}"

    @property
    def credential(self) -> Path | None:
        """The key file that systemd passes to the agent's service as a credential.

        None if that file does not exist, or if this is not the service's configuration.
        """
        path = CREDENTIAL_STORE / CREDENTIAL_NAME
        return path if self.is_service and os.path.exists(path) else None  # noqa: PTH110 - False without permission


def places_for(flag: str | None) -> Places:
    """Returns the places for the option `--config`. A user's own places apply only on a machine without the service."""
    from ...service.service_files import LOCAL_PATHS, PACKAGE_PATHS  # `shoal run` does not need it

    given = config_path_from_flag_or_env(flag)
    has_service = any(Path("/", paths.units, "shoal.service").exists() for paths in (LOCAL_PATHS, PACKAGE_PATHS))
    if given is None and os.geteuid() != 0 and not has_service:
        return _locate_user_directories(is_new=_belongs_to_other_machine(_locate_user_directories().state))
    config = Path(os.path.abspath(os.path.expanduser(given or DEFAULT_DIRECTORY)))  # noqa: PTH100, PTH111 - keeps links
    if config == Path(DEFAULT_DIRECTORY):
        return Places(config=config, state=_SYSTEM_STATE, is_service=has_service)
    return Places(config=config, state=config / "state")


def path_to_read(flag: str | None) -> str | None:
    """Returns the configuration path that commands such as `shoal run` read, or None for the system default.

    A path from `--config` or the environment takes precedence. Otherwise a user other than root gets the configuration
    directory in their home, if it contains configuration files.
    """
    given = config_path_from_flag_or_env(flag)
    if given is None and os.geteuid() != 0 and os.path.isdir(own := _locate_user_directories().config):  # noqa: PTH112 - never raises
        return str(own) if find_config_files(str(own)) else None
    return given


def service_account() -> tuple[int, int] | None:
    """Returns the uid and gid of the account that runs the agent's systemd service, or None if it does not exist."""
    with contextlib.suppress(KeyError):
        account = pwd.getpwnam(_SERVICE_USER)
        return account.pw_uid, account.pw_gid
    return None


def _locate_user_directories(*, is_new: bool = False) -> Places:
    """Returns a user's own places. In a home that machines share, `init` gives each after the first its own folders."""
    config, state = (
        _xdg_shoal_directory("XDG_CONFIG_HOME", ".config"),
        _xdg_shoal_directory("XDG_STATE_HOME", ".local/state"),
    )
    below = Path("machines", os.uname().nodename.replace("/", "_"))
    if is_new or os.path.isdir(config / below):  # noqa: PTH112 - never raises
        return Places(config=config / below, state=state / below)
    return Places(config=config, state=state)


def _belongs_to_other_machine(state: Path) -> bool:
    """Returns True if the state directory records another machine's id, as can happen in a shared home directory."""
    from ...node.identity import IDENTITY_FILE, machine_id

    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stored_machine_id = json.loads((state / f"{IDENTITY_FILE}.json").read_bytes())["value"]["machine"]
        return bool(stored_machine_id and machine_id() and stored_machine_id != machine_id())
    return False


def _xdg_shoal_directory(variable: str, default_in_home: str) -> Path:
    """Returns the `shoal` subdirectory of the XDG base directory in an environment variable.

    If the variable is unset or not an absolute path, the base directory is `default_in_home` below the user's home.
    """
    base = Path(os.environ.get(variable, ""))
    return (base if base.is_absolute() else Path(os.path.expanduser("~"), default_in_home)) / "shoal"  # noqa: PTH111 - never raises
