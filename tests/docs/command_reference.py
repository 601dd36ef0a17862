"""The reference of docs/reference/commands.md, from the parsers of the command line."""

import argparse
import re

from pages import table
from shoal.agent.cli.command import command_of
from shoal.agent.cli.table import SECTIONS
from shoal.agent.config.settings import SETTINGS, flag_of

# The page's first lines describe these once.
COMMON = {"--help", "--socket", "--output"}
# The page of settings has these.
SETTING_FLAGS = {flag_of(section, key) for section, keys in SETTINGS.items() for key in keys}


def _usage(action):
    value = action.metavar or (" / ".join(map(str, action.choices)) if action.choices else action.dest.upper())
    if not action.option_strings:
        return f"`{value}`"
    endings = {0: "", "?": f"[={value}]"}
    return f"`{', '.join(action.option_strings)}{endings.get(action.nargs, f' {value}')}`"


def _meaning(action):
    text = action.help.replace("%%", "%").removesuffix(" [default: none]")
    return re.sub(r"([\[\]<*])", r"\\\1", text)


def _command(name, example):
    parser = command_of(name).parser(name)
    actions = [*parser.positionals(), *parser.shown_options()]
    parts, left_out = [f"### {name}", parser.description, f"Example: `{example}`"], COMMON
    if set(parser.option_words()) >= SETTING_FLAGS:
        parts.append("It also takes the flag of each [setting](settings.md#all-settings).")
        left_out = COMMON | SETTING_FLAGS
    rows = [
        (_usage(action), _meaning(action))
        for action in actions
        if action.help != argparse.SUPPRESS and left_out.isdisjoint(action.option_strings)
    ]
    if rows:
        parts.append(table(("argument", "meaning"), rows))
    return "\n\n".join(parts)


def reference():
    parts = []
    for heading, commands in SECTIONS.items():
        parts += [f"## {heading}", *(_command(name, entry[2]) for name, entry in commands.items())]
    return "\n\n".join(parts)
