"""Commands for the agent's process: run, demo, version, config."""

from __future__ import annotations

import argparse
import os

from ... import __version__
from ...errors import ShoalError, UsageError
from .. import output
from ..command import Parser, Subcommand, by_key, nothing, offer, pair
from ..text import escaped

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    from ...config.config import Config
    from ...config.own_address import AddressSetting


# Wildcard addresses, which bind all addresses of the machine.
_EVERY = frozenset({"0.0.0.0", "::"})  # noqa: S104 - compared with, not bound
# Sources of settings besides files, as `config check` names them.
_SOURCES = {"environment": "SHOAL_ variables", "credential": "systemd credentials", "flag": "options"}


def run(options: argparse.Namespace) -> int:
    import functools

    from ...daemon.footprint import collecting_once

    with collecting_once():
        from ...daemon.process import main

    config = _load(options)
    output.warn(*config.warnings)
    return main(config, functools.partial(_load, options), lifeline=0 if options.until_eof else None)


def demo(options: argparse.Namespace) -> int:
    from ..demo.demo import main

    return main(keep=options.keep)


def version(options: argparse.Namespace) -> int:
    import platform

    from ...client.client import PROTOCOL

    facts = {"version": __version__, "protocol": PROTOCOL, "python": platform.python_version()}
    text = f"shoal {__version__} (protocol {PROTOCOL}, Python {facts['python']})"
    output.write_outcome(options.output, facts, text)
    return 0


def config_check(options: argparse.Namespace) -> int:
    from ...node.keys.source import ring_of

    if options.path is not None:
        raise UsageError(
            f"config check takes no positional argument, got {options.path!r}",
            hint=f"shoal config check --config {options.path}",
        )
    config = _load(options)
    ring_of(config.gossip.key_file, None, os.environ, where=config.origin("gossip.key_file").where)
    looked_at = _looked_at(options, config)
    warnings = [*config.warnings, *_missing_here(config)]
    if options.output == "json":
        output.write_json({"ok": True, "looked_at": looked_at, "warnings": warnings})
        return 0
    for warning in warnings:
        output.write(escaped(f"warning: {warning}"))
    output.write(escaped(f"looked at: {', '.join(looked_at) or 'defaults only'}"))
    output.write("the configuration is valid")
    return 0


def _missing_here(config: Config) -> Iterator[str]:
    """Warns about configured paths and addresses that are missing here. The file may be for another machine."""
    from pathlib import Path

    for name, setting in (("gossip.bind", config.gossip.bind), ("gossip.advertise", config.gossip.advertise)):
        if setting is not None and (fault := _fault_here(setting, is_bound=name == "gossip.bind")) is not None:
            yield f"{name}: {fault}"
    directory = Path(config.api.socket).parent
    if config.names_socket and config.api.socket and not directory.is_dir():
        yield f"api.socket: there is no directory {directory}"
    state = Path(config.node.state_dir)
    if state.exists() and not state.is_dir():
        yield f"node.state_dir: {state} is not a directory"


def _fault_here(setting: AddressSetting, *, is_bound: bool) -> str | None:
    """Returns why this machine cannot bind or advertise an address now; None if it can."""
    from ...config.addresses import is_elsewhere
    from ...net.advertise import broadcast_fault
    from ...net.choice import choose
    from ...net.interfaces import local_addresses

    try:
        host = choose(setting).host
    except ShoalError as error:
        return error.message
    own = {str(each.host) for each in local_addresses()}  # empty on systems that do not report their addresses
    if is_bound and own and is_elsewhere(host) and host.partition("%")[0] not in own | _EVERY:
        return f"this machine does not have the address {host} now"
    return broadcast_fault(host)


def _looked_at(options: argparse.Namespace, config: Config) -> list[str]:
    """Lists the files and other sources of the configuration. If no file was found, lists the searched path."""
    from ...config.files import DEFAULT_DIRECTORY, configuration_files, configuration_path

    path = configuration_path(options.config)
    files = [str(file) for file in configuration_files(path)] or [f"{path or DEFAULT_DIRECTORY} (no files there)"]
    sources = {origin.source for _, _, origin in config.rows()}
    return [*files, *(name for source, name in _SOURCES.items() if source in sources)]


def config_example(_options: argparse.Namespace) -> int:
    from ...config.example import example

    output.write(example().rstrip())
    return 0


def config_show(options: argparse.Namespace) -> int:
    from ...config.values import plain_value

    config = _load(options)
    rows = [
        {"name": path, "value": plain_value(value), "source": origin.source, "where": origin.where}
        for path, value, origin in config.rows()
    ]
    if options.output == "json":
        output.write_json({row["name"]: row["value"] for row in rows} if not options.origin else rows)
        return 0
    columns: list[output.Column] = [("SETTING", lambda row: row["name"]), ("VALUE", lambda row: _text(row["value"]))]
    if options.origin:
        columns.append(("ORIGIN", lambda row: row["where"] or row["source"]))
    output.write_table(rows, columns)
    return 0


def _load(options: argparse.Namespace) -> Config:
    """Returns the configuration for the flags of this command."""
    import attrs

    from ...config.config import load
    from ...config.files import configuration_files, configuration_path

    flags = {path: str(value) for path, value in vars(options).items() if "." in path and value is not None}
    if options.join:
        flags["gossip.seeds"] = ",".join(options.join)
    given: list[tuple[str, str]] = options.label or []
    flags |= {f"labels.{key}": value for key, value in by_key(given).items()}
    path = configuration_path(options.config)
    config = load(path, flags=flags)
    if path is not None and not configuration_files(path):
        # The named directory has no files. The configuration is still complete, so this is only a warning.
        return attrs.evolve(config, warnings=(*config.warnings, f"{path} holds no shoal.toml and no conf.d/*.toml"))
    return config


def _text(value: object) -> str:
    import json

    return "" if value in ("", None) else value if isinstance(value, str) else json.dumps(value)


def _settings(parser: Parser) -> None:
    """Adds a flag for every setting; its destination is the path of the setting."""
    from ...config.settings import GROUP_CALLS, SETTINGS, flag_of

    parser.add_argument(
        "--config",
        metavar="PATH",
        help="a file, or a directory with shoal.toml and conf.d [SHOAL_CONFIG; default: /etc/shoal]",
    )
    for section, keys in SETTINGS.items():
        for key, setting in keys.items():
            flag, path = flag_of(section, key), f"{section}.{key}"
            about = f"{setting.help} [SHOAL_{section.upper()}_{key.upper()}; default: {_default(section, key)}]"
            about = about.replace("%", "%%")
            if flag == "--join":
                parser.add_argument(flag, action="append", metavar="ADDRESS", help=about)
            elif setting.is_switch:
                parser.add_argument(flag, dest=path, action=argparse.BooleanOptionalAction, help=about)
            else:
                action = parser.add_argument(flag, dest=path, metavar=key.upper(), help=about)
                offer(action, GROUP_CALLS if (section, key) == ("api", "group_calls") else setting.choices)
    parser.add_argument(
        "--label",
        action="append",
        type=pair,
        metavar="KEY=VALUE",
        help="a label of this node; may be repeated [SHOAL_LABELS_KEY; default: none]",
    )


def _default(section: str, key: str) -> str:
    """Returns the default of a setting for its help."""
    from ...config.config import Config
    from ...config.values import plain_value

    if (section, key) == ("api", "socket"):
        return "/run/shoal/api.sock for root, otherwise in $XDG_RUNTIME_DIR/shoal"
    if (section, key) == ("api", "http_socket"):
        return "http.sock beside api.socket"
    value: Any = plain_value(getattr(getattr(Config(), section), key))
    if isinstance(value, bool):
        return "yes" if value else "no"
    text = str(value) if type(value).__name__ != "list" else ", ".join(map(str, value))
    return text if text not in ("", "None") else "none"


def _run(parser: Parser) -> None:
    from ...daemon.footprint import collecting_once, defer_imports
    from ...daemon.lazy_methods import defer_methods

    # This must precede `_settings`, which imports half of the agent's modules to get the defaults.
    defer_imports()
    with collecting_once():
        defer_methods()
        _settings(parser)
    parser.add_argument(
        "--until-eof",
        action="store_true",
        help="stop when standard input closes, for example when the parent dies; any byte of input turns this off",
    )


def _config_show(parser: Parser) -> None:
    _settings(parser)
    parser.add_argument("--origin", action="store_true", help="show where each value comes from")


def _config_check(parser: Parser) -> None:
    _settings(parser)
    # Users may pass the path as a positional, as in other programs. It is parsed so the error can suggest --config.
    parser.add_argument("path", nargs="?", help=argparse.SUPPRESS)


def _demo(parser: Parser) -> None:
    parser.add_argument("--keep", action="store_true", help="keep the five agents running, and print how to reach them")


COMMANDS = {
    "run": Subcommand(_run, run, prints_text=True, asks_agent=False),
    "demo": Subcommand(_demo, demo, prints_text=True, asks_agent=False),
    "version": Subcommand(nothing, version, asks_agent=False),
    "config check": Subcommand(_config_check, config_check, asks_agent=False),
    "config example": Subcommand(nothing, config_example, prints_text=True, asks_agent=False),
    "config show": Subcommand(_config_show, config_show, asks_agent=False),
}
