"""The places of a node's files: for the service, for root, for another user, and in a directory of one's choice."""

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
    """The directories of configuration and state. `is_service`: the installed service reads this configuration."""

    config: Path
    state: Path
    is_service: bool = False

    @property
    def flag(self) -> str:
        """The option with which other commands find this configuration; "" if they need none."""
        is_default = self.config == (Path(DEFAULT_DIRECTORY) if os.geteuid() == 0 else _user_places().config)
        return "" if is_default else f" --config {shlex.quote(str(self.config))}"

    @property
    def start_line(self) -> str:
        """The command that starts the agent of these places."""
        return "systemctl restart shoal" if self.is_service else f"shoal run{self.flag}"

    @property
    def credential(self) -> Path | None:
        """The file from which systemd gives the service its keys, if it exists."""
        path = CREDENTIAL_STORE / CREDENTIAL_NAME
        return path if self.is_service and os.path.exists(path) else None  # noqa: PTH110 - False without permission


def places_for(flag: str | None) -> Places:
    """Returns the places for the option `--config`. A user's own places apply only on a machine without the service."""
    from ...service.service_files import LOCAL_PATHS, PACKAGE_PATHS  # `shoal run` does not need it

    given = config_path_from_flag_or_env(flag)
    has_service = any(Path("/", paths.units, "shoal.service").exists() for paths in (LOCAL_PATHS, PACKAGE_PATHS))
    if given is None and os.geteuid() != 0 and not has_service:
        return _user_places(is_new=_is_of_other_machine(_user_places().state))
    config = Path(os.path.abspath(os.path.expanduser(given or DEFAULT_DIRECTORY)))  # noqa: PTH100, PTH111 - keeps links
    if config == Path(DEFAULT_DIRECTORY):
        return Places(config=config, state=_SYSTEM_STATE, is_service=has_service)
    return Places(config=config, state=config / "state")


def path_to_read(flag: str | None) -> str | None:
    """Returns the configuration for `shoal run`: the named one, or else that of this user's `shoal init`."""
    given = config_path_from_flag_or_env(flag)
    if given is None and os.geteuid() != 0 and os.path.isdir(own := _user_places().config):  # noqa: PTH112 - never raises
        return str(own) if find_config_files(str(own)) else None
    return given


def service_account() -> tuple[int, int] | None:
    """Returns uid and gid of the service's user, if that user exists."""
    with contextlib.suppress(KeyError):
        account = pwd.getpwnam(_SERVICE_USER)
        return account.pw_uid, account.pw_gid
    return None


def _user_places(*, is_new: bool = False) -> Places:
    """Returns a user's own places. In a home that machines share, `init` gives each after the first its own folders."""
    config, state = _user_directory("XDG_CONFIG_HOME", ".config"), _user_directory("XDG_STATE_HOME", ".local/state")
    below = Path("machines", os.uname().nodename.replace("/", "_"))
    if is_new or os.path.isdir(config / below):  # noqa: PTH112 - never raises
        return Places(config=config / below, state=state / below)
    return Places(config=config, state=state)


def _is_of_other_machine(state: Path) -> bool:
    from ...node.identity import IDENTITY_FILE, machine_id

    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stored = json.loads((state / f"{IDENTITY_FILE}.json").read_bytes())["value"]["machine"]
        return bool(stored and machine_id() and stored != machine_id())
    return False


def _user_directory(variable: str, in_home: str) -> Path:
    base = Path(os.environ.get(variable, ""))
    return (base if base.is_absolute() else Path(os.path.expanduser("~"), in_home)) / "shoal"  # noqa: PTH111 - never raises
