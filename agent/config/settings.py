"""The table of all settings: the check, the conversion from text, and the help text of each.

Help texts, flags, environment variables, valid keys in files, and the table in agent/README.md are generated from it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import attrs

from ...capabilities.values import checks
from . import values as kinds
from .addresses import loopback_address
from .own_address import advertise_setting, bind_setting
from .profiles import PROFILES

# Admin calls that `api.group_calls` can allow to the socket's group. `labels_override` is `labels_set` for labels that
# detection, the configuration or an administrator set. Keys, leaving and stopping always need an administrator.
GROUP_CALLS = (
    "observe", "fail", "override", "labels_override", "cordon", "uncordon", "drain", "weight", "reload", "join",
    "forget",
)  # fmt: skip
# A socket whose path is set to this word is disabled.
NO_SOCKET = "none"


@attrs.frozen
class Setting:
    """One setting: its check, and the conversion of text from a flag or variable to the value that TOML would have."""

    check: Callable[[Any], object]
    from_text: Callable[[str], object] = str
    help: str = ""
    flag: str = ""
    """The flag of `shoal run`, if it differs from the key with hyphens."""
    choices: tuple[str, ...] = ()
    """All valid values, if the list is fixed."""

    @property
    def is_switch(self) -> bool:
        return self.check is checks.flag


def _switch(about: str, flag: str = "") -> Setting:
    return Setting(checks.flag, kinds.boolean_from_text, about, flag)


def _choice(*choices: str, about: str, flag: str = "") -> Setting:
    def check(value: object) -> str:
        """Also takes a subclass of text, such as the enum of a host program."""
        return checks.one_of(*choices)(str.__str__(value) if isinstance(value, str) else value)

    return Setting(check, help=about, choices=choices, flag=flag)


def _path(about: str) -> Setting:
    return Setting(kinds.path, help=about)


SETTINGS: Mapping[str, Mapping[str, Setting]] = {
    "node": {
        "name": Setting(kinds.name_or_empty, help="name of this node; empty: the host name"),
        "state_dir": _path("directory for node id, generation and labels set at run time; empty: store nothing"),
        "leave_on_stop": _switch("leave the cluster when stopped"),
    },
    "gossip": {
        "bind": Setting(
            bind_setting, help="address, interface or network (CIDR) of this machine for gossip, with a port"
        ),
        "advertise": Setting(
            advertise_setting,
            help="address to announce, or an interface or network that selects it; empty: the bound one",
        ),
        "seeds": Setting(
            kinds.seeds,
            kinds.list_from_text,
            "address or name of a node to join, srv:NAME or file:PATH; may be repeated",
            "--join",
        ),
        "profile": _choice(*PROFILES, about=f"timings: {', '.join(PROFILES)}"),
        "cluster": Setting(kinds.name, help="name of the cluster; packets of other clusters are ignored"),
        "key_file": _path(
            "file with the cluster's keys; by default the systemd credential gossip.key; without either, no encryption"
        ),
        "max_members": Setting(
            checks.integer(16, 1_000_000),
            kinds.whole_from_text,
            "maximum number of members, including those dead for up to a week;"
            " above 95 %, new members must answer a ping first",
        ),
        "refused_timeout": Setting(
            checks.integer(0, 3600),
            kinds.whole_from_text,
            "seconds until a node is shown dead after its machine reports the gossip port closed; at"
            " least 3 probe intervals; 0: treat it like a silent node",
        ),
        "allow_plaintext": _switch("allow gossip without encryption on an address that other machines can reach"),
    },
    "api": {
        "socket": _path(f'path of the local socket; {NO_SOCKET} disables it, as does `api = "{NO_SOCKET}"`'),
        "group": Setting(kinds.text, help="group that may use the local socket"),
        "group_calls": Setting(
            kinds.some_of(*GROUP_CALLS),
            kinds.list_from_text,
            f"admin calls that the group may also make; any of: {', '.join(GROUP_CALLS)}",
        ),
        "http_socket": _path(f"path of the HTTP socket; {NO_SOCKET} disables it"),
        "http": Setting(loopback_address, help="loopback address for read-only HTTP, such as 127.0.0.1:7932"),
        "remote_calls": _switch("accept calls from the agents of other nodes: claims and the schedule of this node"),
    },
    "log": {
        "level": _choice(
            "debug", "info", "warning", "error", about="log level: debug, info, warning or error", flag="--log-level"
        ),
        "format": _choice(
            "auto",
            "human",
            "json",
            about="log format: human, json, or auto (human, with colour on a terminal)",
            flag="--log-format",
        ),
    },
    "detect": {
        "enabled": _switch("detect this machine; false: publish only arch, os and given labels", "--detect"),
        "labels_dir": _path("directory of files with additional labels"),
        "probes_dir": _path("directory of programs that print additional labels"),
        "disk_paths": Setting(
            kinds.absolute_paths,
            kinds.list_from_text,
            "paths whose free space is monitored, besides the state directory",
        ),
        "engine_users": Setting(
            kinds.users,
            kinds.list_from_text,
            "users whose inference engines are trusted, besides root and the agent's user",
        ),
    },
}


def flag_of(section: str, key: str) -> str:
    return SETTINGS[section][key].flag or "--" + key.replace("_", "-")
