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
class NodeDirectories:
    """The configuration directory and the state directory of a node."""

    config: Path
    state: Path
    is_service: bool = False
    """True if the agent's systemd service is installed and reads this configuration directory."""

    @property
    def config_flag_text(self) -> str:
        """The text " --config DIR" to append to a suggested `shoal` command, or "" if DIR is this user's default."""
        default_directory = Path(DEFAULT_DIRECTORY) if os.geteuid() == 0 else _locate_user_directories().config
        is_default = self.config == default_directory
        return "" if is_default else f" --config {shlex.quote(str(self.config))}"

    @property
    def agent_start_command(self) -> str:
        """The shell command that starts the agent with this configuration, for use in messages."""
        return "systemctl restart shoal" if self.is_service else f"shoal run{self.config_flag_text}"

    @property
    def credential_key_file(self) -> Path | None:
        """The key file that systemd passes to the agent's service as a credential.

        None if that file does not exist, or if this is not the service's configuration.
        """
        path = CREDENTIAL_STORE / CREDENTIAL_NAME
        return path if self.is_service and os.path.exists(path) else None  # noqa: PTH110 - False without permission


def locate_node_directories(config_flag: str | None) -> NodeDirectories:
    """Returns the node's configuration and state directories, given the value of `--config` as `config_flag`.

    By default, these are the system directories. A user other than root gets directories in their home instead, but
    only on a machine where the agent's systemd service is not installed.
    """
    # Import this module lazily, because `shoal run` does not need it.
    from ...service.service_files import LOCAL_PATHS, PACKAGE_PATHS

    requested_path = config_path_from_flag_or_env(config_flag)
    has_service = any(Path("/", paths.units, "shoal.service").exists() for paths in (LOCAL_PATHS, PACKAGE_PATHS))
    if requested_path is None and os.geteuid() != 0 and not has_service:
        is_taken_by_other_machine = _belongs_to_other_machine(_locate_user_directories().state)
        return _locate_user_directories(force_per_machine=is_taken_by_other_machine)
    config = Path(os.path.abspath(os.path.expanduser(requested_path or DEFAULT_DIRECTORY)))  # noqa: PTH100, PTH111 - keeps links
    if config == Path(DEFAULT_DIRECTORY):
        return NodeDirectories(config=config, state=_SYSTEM_STATE, is_service=has_service)
    return NodeDirectories(config=config, state=config / "state")


def find_config_path(config_flag: str | None) -> str | None:
    """Returns the configuration path that commands such as `shoal run` read, or None for the system default.

    A path from `--config` (`config_flag`) or the environment takes precedence. Otherwise a user other than root gets
    the configuration directory in their home, if it contains configuration files.
    """
    requested_path = config_path_from_flag_or_env(config_flag)
    if requested_path is not None or os.geteuid() == 0:
        return requested_path
    user_config = str(_locate_user_directories().config)
    if os.path.isdir(user_config) and find_config_files(user_config):  # noqa: PTH112 - never raises
        return user_config
    return None


def service_uid_and_gid() -> tuple[int, int] | None:
    """Returns the uid and gid of the account that runs the agent's systemd service, or None if it does not exist."""
    with contextlib.suppress(KeyError):
        account = pwd.getpwnam(_SERVICE_USER)
        return account.pw_uid, account.pw_gid
    return None


def _locate_user_directories(*, force_per_machine: bool = False) -> NodeDirectories:
    """Returns the configuration and state directories in the current user's home.

    If several machines share the home, every machine after the first uses subdirectories named `machines/HOSTNAME`.
    Those subdirectories are returned if the one for the configuration exists already, or if `force_per_machine` is
    True.
    """
    config = _xdg_shoal_directory("XDG_CONFIG_HOME", ".config")
    state = _xdg_shoal_directory("XDG_STATE_HOME", ".local/state")
    machine_subdirectory = Path("machines", os.uname().nodename.replace("/", "_"))
    if force_per_machine or os.path.isdir(config / machine_subdirectory):  # noqa: PTH112 - never raises
        return NodeDirectories(config=config / machine_subdirectory, state=state / machine_subdirectory)
    return NodeDirectories(config=config, state=state)


def _belongs_to_other_machine(state_dir: Path) -> bool:
    """Returns True if the state directory records another machine's id, as can happen in a shared home directory."""
    from ...node.identity import IDENTITY_FILE, machine_id

    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stored_machine_id = json.loads((state_dir / f"{IDENTITY_FILE}.json").read_bytes())["value"]["machine"]
        return bool(stored_machine_id and machine_id() and stored_machine_id != machine_id())
    return False


def _xdg_shoal_directory(variable: str, default_in_home: str) -> Path:
    """Returns the `shoal` subdirectory of the XDG base directory in an environment variable.

    If the variable is unset or not an absolute path, the base directory is `default_in_home` below the user's home.
    """
    base = Path(os.environ.get(variable, ""))
    return (base if base.is_absolute() else Path(os.path.expanduser("~"), default_in_home)) / "shoal"  # noqa: PTH111 - never raises
