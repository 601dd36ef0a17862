"""Generates the manual pages shoal(1) and shoal.toml(5) from the argument parsers and the table of settings.

The pages use only plain man(7) macros, so that both groff and mandoc can render them. To view a page, run
`shoal manual shoal.1 | man -l -`.
"""

from __future__ import annotations

import argparse
import re
import textwrap
from collections.abc import Iterable, Iterator

from ... import __version__
from .. import output
from ..command import command, command_of
from ..parser import positional
from ..table import COMMANDS

# Column at which the roff source is wrapped. The lines are kept short because escaping later adds a backslash before
# each hyphen.
_WRAP_COLUMN = 72
COMMANDS_PAGE, SETTINGS_PAGE = "shoal.1", "shoal.toml.5"
_SYNOPSIS = r""".B shoal
[\fB\-\-socket\fR \fIPATH\fR] [\fB\-o\fR \fIFORMAT\fR] \fICOMMAND\fR ..."""
_COMMANDS_DESCRIPTION = """\
One shoal agent runs on each machine of a cluster. It detects the machine's hardware and software, and tracks the other
nodes by gossip. From this data, it lists the nodes that satisfy a requirement, and explains why the others do not. The
commands ask the agent of this machine over its local socket."""
_SETTINGS_DESCRIPTION = """\
Settings are read from the TOML file /etc/shoal/shoal.toml, then from conf.d/*.toml beside it; later files win.
A variable SHOAL_SECTION_KEY overrides the files, and a flag of shoal run overrides both. Run shoal config check to find
mistakes: it names the file, the line and the nearest valid key. Run shoal config example to print every setting."""
_FILES = (
    ("/etc/shoal/shoal.toml", "the configuration, see shoal.toml(5); the files conf.d/*.toml override it"),
    ("/etc/shoal/labels.d", "label files with one KEY=VALUE per line"),
    ("/etc/shoal/probes.d", "programs that print labels"),
    ("/var/lib/shoal", "the state of the service: node id, labels set at run time, keys"),
    ("/run/shoal/api.sock, http.sock", "the local sockets of the service"),
)
_ENVIRONMENT_VARIABLES = (
    ("SHOAL_API_SOCKET", "the socket of the agent that commands ask"),
    ("SHOAL_CONFIG", "the file or directory of the configuration"),
    ("SHOAL_SECTION_KEY", "any setting of shoal.toml(5), such as SHOAL_GOSSIP_BIND"),
    ("NO_COLOR", "turns colours off"),
)


_EXIT_CODES = (
    ("0", "success"),
    ("1", "an error occurred, or doctor found a problem"),
    ("2", "the command, a requirement or a task is invalid"),
    ("3", "no node fits now, or the named node, label or failure was not found"),
    ("4", "partial success; the message says which part failed"),
    ("5", "refused: the current state does not allow the request"),
    ("6", "the node given to shoal explain does not fit"),
    ("69", "no agent answers"),
    ("75", "try again later: another agent runs, or no agent answered in time"),
    ("77", "no permission"),
    ("78", "the configuration is invalid"),
)


@command(
    positional("page", "the page about commands, or about settings", choices=(COMMANDS_PAGE, SETTINGS_PAGE)),
    prints_text=True,
    asks_agent=False,
)
def manual(options: argparse.Namespace) -> None:
    """Prints the roff source of the manual page shoal(1) or shoal.toml(5)."""
    page = render_commands_man_page() if options.page == COMMANDS_PAGE else render_settings_man_page()
    output.write_lines(page.rstrip())


def render_commands_man_page() -> str:
    """Returns the roff source of the manual page shoal(1), which describes every command."""
    parts = [
        _format_man_page_title("shoal", 1),
        _format_man_section("NAME", r"shoal \- track the machines of a cluster, and choose the best one for a task"),
        _format_man_section("SYNOPSIS", _SYNOPSIS),
        _format_man_section("DESCRIPTION", _text_to_roff(_COMMANDS_DESCRIPTION)),
        ".SH COMMANDS",
        *map(_format_command_subsection, COMMANDS),
        _format_man_section("EXIT STATUS", _format_tagged_paragraphs(_EXIT_CODES)),
        _format_man_section("ENVIRONMENT", _format_tagged_paragraphs(_ENVIRONMENT_VARIABLES)),
        _format_man_section("FILES", _format_tagged_paragraphs(_FILES)),
        _format_man_section("SEE ALSO", ".BR shoal.toml (5)"),
    ]
    return "\n".join(parts) + "\n"


def render_settings_man_page() -> str:
    """Returns the roff source of the manual page shoal.toml(5), which describes every setting."""
    from ...config.config import Config
    from ...config.example import format_toml_value
    from ...config.settings import SETTINGS, cli_flag_for

    defaults = Config()
    parts = [
        _format_man_page_title("shoal.toml", 5),
        _format_man_section("NAME", r"shoal.toml \- configuration of the shoal agent"),
        _format_man_section("DESCRIPTION", _text_to_roff(_SETTINGS_DESCRIPTION)),
    ]
    for section, section_settings in SETTINGS.items():
        parts.append(f".SH [{section}]")
        for key, setting in section_settings.items():
            # Show no default for the socket paths, because their defaults depend on the user who runs the agent.
            default = "" if key in ("socket", "http_socket") else format_toml_value(defaults.written(section, key))
            default_sentence = f" Default: {default}." if default else ""
            description = f"{setting.help}.{default_sentence} Flag: {cli_flag_for(section, key)}."
            parts.append(f".TP\n.B {_escape_roff(key)}\n{_text_to_roff(description)}")

    resources_description = "Counters that claims can take, as NAME = NUMBER, such as matlab = 4."
    labels_description = 'Labels of this node, as KEY = VALUE. Values have types: "true" in quotes is text.'
    parts += [
        _format_man_section("[resources]", _text_to_roff(resources_description)),
        _format_man_section("[labels]", _text_to_roff(labels_description)),
        _format_man_section("SEE ALSO", ".BR shoal (1)"),
    ]
    return "\n".join(parts) + "\n"


def _format_command_subsection(name: str) -> str:
    """Returns the roff subsection for one command, with its summary, usage, arguments and example."""
    parser = command_of(name).parser(name)
    usage = " ".join(parser.format_usage().removeprefix("usage: ").split())
    lines = [f".SS {_escape_roff(name)}", _text_to_roff(str(parser.description)), ".PP", f".B {_escape_roff(usage)}"]
    options = [*parser.positionals(), *parser.options_shown_in_help()]
    lines += [
        _format_argument_as_roff(action)
        for action in options
        if action.dest != "help" and action.help != argparse.SUPPRESS
    ]
    return "\n".join([*lines, ".PP", f"Example: \\fB{_escape_roff(COMMANDS[name][2])}\\fR"])


def _format_argument_as_roff(action: argparse.Action) -> str:
    """Formats one option or positional argument, with its help text, as a tagged roff paragraph."""
    heading = ", ".join(action.option_strings) or str(action.metavar or action.dest)
    is_option_with_value = action.option_strings and action.nargs != 0
    if is_option_with_value:
        if action.metavar:
            heading += f" {action.metavar}"
        elif action.choices:
            heading += " {" + ",".join(map(str, action.choices)) + "}"
        else:
            heading += f" {action.dest.upper()}"
    return f".TP\n.B {_escape_roff(heading)}\n{_text_to_roff(action.help or '')}"


def _format_man_page_title(name: str, section: int) -> str:
    return f'.TH "{name.upper()}" {section} "" "shoal {__version__}" "shoal"'


def _format_man_section(name: str, body: str) -> str:
    return f".SH {_escape_roff(name)}\n{body}"


def _format_tagged_paragraphs(terms_and_descriptions: Iterable[tuple[str, str]]) -> str:
    """Formats (term, description) pairs as a roff list of tagged paragraphs."""
    return "\n".join(
        f".TP\n.B {_escape_roff(tag)}\n{_text_to_roff(description)}" for tag, description in terms_and_descriptions
    )


def _text_to_roff(text: str) -> str:
    """Converts plain text to escaped roff in which each sentence starts on a new line, as groff expects."""
    return "\n".join(_wrap_sentences_as_roff(" ".join(text.split()).replace("%%", "%")))


def _wrap_sentences_as_roff(text: str) -> Iterator[str]:
    for sentence in re.split(r"(?<=\.) (?=[A-Z])", text):
        for line in textwrap.wrap(sentence, _WRAP_COLUMN, break_long_words=False, break_on_hyphens=False):
            escaped = _escape_roff(line)
            # Protect a leading dot or apostrophe with `\&`, because roff would read the line as a command.
            yield rf"\&{escaped}" if escaped[:1] in (".", "'") else escaped


def _escape_roff(text: str) -> str:
    """Escapes backslashes and hyphens for roff.

    Hyphens become minus signs, so that a command that is copied from the rendered page works in a shell.
    """
    return text.replace("\\", r"\e").replace("-", r"\-")
