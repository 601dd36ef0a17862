"""The reference of docs/reference/commands.md, from the parsers of the command line."""

import argparse
import re
from collections import Counter

from pages import table
from shoal.agent.cli.command import command_of
from shoal.agent.cli.table import SECTIONS
from shoal.agent.config.settings import SETTINGS, cli_flag_for

# The page's first lines describe these once.
COMMON = {"--help", "--socket", "--output"}
# The page of settings has these.
SETTING_FLAGS = {cli_flag_for(section, key) for section, keys in SETTINGS.items() for key in keys}


def _usage(action):
    value = action.metavar or (" / ".join(map(str, action.choices)) if action.choices else action.dest.upper())
    if not action.option_strings:
        return f"`{value}`"
    endings = {0: "", "?": f"[={value}]"}
    return f"`{', '.join(action.option_strings)}{endings.get(action.nargs, f' {value}')}`"


def _meaning(action):
    text = action.help.replace("%%", "%").removesuffix(" [default: none]")
    return re.sub(r"([\[\]<*])", r"\\\1", text)


def _rows(parser):
    """Returns the usage and the meaning of each argument that the command's help shows."""
    left_out = COMMON | SETTING_FLAGS if _takes_settings(parser) else COMMON
    return [
        (_usage(action), _meaning(action))
        for action in (*parser.positionals(), *parser.options_shown_in_help())
        if action.help != argparse.SUPPRESS and left_out.isdisjoint(action.option_strings)
    ]


def _takes_settings(parser):
    return set(parser.option_names()) >= SETTING_FLAGS


def _flag(row):
    """Returns the long name of a row's flag, or None for a positional argument."""
    found = re.search(r"--[\w-]+", row[0])
    return found and found[0]


def _shared(parsers):
    """Returns the rows of the flags that several commands have. Of several meanings, the most common one is shared."""
    counts, shared = Counter(row for parser in parsers for row in _rows(parser) if _flag(row)), {}
    for row, count in counts.most_common():
        if count > 1:
            shared.setdefault(_flag(row), row)
    return [shared[flag] for flag in sorted(shared)]


def _command(name, example, parser, shared):
    parts, rows = [f"### {name}", parser.description, f"`{example}`"], _rows(parser)
    if own := [row for row in rows if row not in shared]:
        parts.append("\n".join(f"- {usage}: {meaning}" for usage, meaning in own))
    if flags := [f"`{_flag(row)}`" for row in rows if row in shared]:
        parts.append(f"[Shared flags](#shared-flags): {', '.join(flags)}.")
    if _takes_settings(parser):
        parts.append("It also takes the flag of each [setting](settings.md#all-settings).")
    return "\n\n".join(parts)


def reference():
    parsers = {name: command_of(name).parser(name) for commands in SECTIONS.values() for name in commands}
    shared = _shared(parsers.values())
    parts = []
    for heading, commands in SECTIONS.items():
        parts += [
            f"## {heading}",
            *(_command(name, entry[2], parsers[name], shared) for name, entry in commands.items()),
        ]
    about = "These flags have the same meaning in every command that lists them."
    return "\n\n".join([*parts, "## Shared flags", about, table(("flag", "meaning"), shared)])
