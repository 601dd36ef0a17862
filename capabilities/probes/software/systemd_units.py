"""Reads the environment variables that a systemd service gets from its unit files.

The environment of another user's process cannot be read, so `ollama.py` finds a server's settings here.
"""

import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatch
from typing import NamedTuple

from ..access.probe import NOT_FOUND_ERRORS, ProbeRun

# The folders of unit files, in order of precedence.
_UNIT_DIRECTORIES = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
_COMMENT_LINE = re.compile(r"^[ \t]*[#;].*\n?", re.MULTILINE)
_UNIT_ASSIGNMENT = re.compile(r"\b(\w+)=[\"']?([^\s\"']*)")
_FILE_ASSIGNMENT = re.compile(r"^[ \t]*(\w+)[ \t]*=[ \t]*[\"']?([^\s\"']*)", re.MULTILINE)


class UnitEnvironment(NamedTuple):
    """A service's variables, each up to its first blank. The `unreadable_files` may set or override any variable."""

    variables: Mapping[str, str]
    unreadable_files: tuple[str, ...]


def read_unit_environment(probe: ProbeRun, unit: str) -> UnitEnvironment:
    """Returns the variables from the lines `Environment=` and `EnvironmentFile=` of a unit, such as `ollama.service`.

    As in systemd, a later line overrides an earlier one, a file overrides every `Environment=`, and an empty value
    drops the earlier lines of its kind.
    """
    values: dict[str, list[str]] = {"Environment": [], "EnvironmentFile": []}
    for text in _unit_texts(probe, unit):
        for directive, value in _service_settings(text):
            if directive in values:
                values[directive] = [*values[directive], value] if value else []

    variables = dict(pair for line in values["Environment"] for pair in _UNIT_ASSIGNMENT.findall(line))
    unreadable: list[str] = []
    for pattern in values["EnvironmentFile"]:
        for path in _matching_files(probe, pattern.removeprefix("-")):
            try:
                variables |= dict(_FILE_ASSIGNMENT.findall(probe.reader.read_text(path)))
            except OSError as error:
                if error.errno not in NOT_FOUND_ERRORS:
                    unreadable.append(path)
    return UnitEnvironment(variables, tuple(unreadable))


def _service_settings(text: str) -> Iterator[tuple[str, str]]:
    """Yields the names and values in the `[Service]` sections of one file. systemd ignores them anywhere else."""
    section = ""
    # Comments go first, because a backslash at the end of one continues no line.
    uncommented = _COMMENT_LINE.sub("", text.removeprefix("\N{BYTE ORDER MARK}").replace("\r\n", "\n"))
    for line in map(str.strip, uncommented.replace("\\\n", " ").split("\n")):
        name, equals, value = line.partition("=")
        if line.startswith("["):
            section = line
        elif equals and section == "[Service]":
            yield name.strip(), value.strip()


def _unit_texts(probe: ProbeRun, unit: str) -> Iterator[str]:
    """Yields the text of the unit file that applies, and then the texts of the administrator's drop-in files."""
    yield next(filter(None, (probe.read_text(f"{folder}/{unit}") for folder in _UNIT_DIRECTORIES)), "")
    for path in _matching_files(probe, f"{_UNIT_DIRECTORIES[0]}/{unit}.d/*.conf"):
        yield probe.read_text(path) or ""


def _matching_files(probe: ProbeRun, pattern: str) -> list[str]:
    """Expands wildcards in the last part of a path. A path without any is returned whether or not it exists."""
    folder, _, name = pattern.rpartition("/")
    if not re.search(r"[*?\[]", name):
        return [pattern]
    return [f"{folder}/{each}" for each in sorted(probe.list_dir(folder) or ()) if fnmatch(each, name)]
