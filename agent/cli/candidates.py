"""Finds the words that can stand at the cursor of a `shoal` command line, for completion in shells.

The scripts of the shells (`commands/completion`) pass the words so far, and insert the result without evaluating it.
The parsers know the command line already; a script that repeats it would be a second description in a language where
quoting errors are easy. Names come from the agent, and only those that are one harmless shell word are offered. This
module never raises and never prints; a failed completion offers nothing.
"""

from __future__ import annotations

import argparse
import re
from itertools import pairwise

from ..errors import ShoalError
from .command import FORMATS, Parser, command_of
from .output import is_word
from .table import COMMANDS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Any

# Tells the shell to complete a file name by itself.
FILES = "files"
WORDS = "words"

# Timeout in seconds for asking the agent. If it does not answer, no names are offered.
_ANSWER_SECONDS = 2.0
_LEADING = {"--socket": "PATH", "-o": "FORMAT", "--output": "FORMAT"}
# Metavars (argument names in the help), grouped by what completes them: files, nodes or label keys.
_FILE_NAMES = frozenset(
    {"PATH", "FILE", "SOCKET", "HTTP_SOCKET", "STATE_DIR", "KEY_FILE", "LABELS_DIR", "PROBES_DIR", "DISK_PATHS"}
)
_NODE_NAMES = frozenset({"NODE"})
_LABEL_NAMES = frozenset({"KEY", "LABEL", "LABEL[:SKEW]", "REQ", "REQUIREMENT", "SEL", "[WEIGHT:]REQ"})
# The keys of `capabilities.values.labels.NODE_FACTS`, whose import would delay each Tab.
_NODE_FACTS = ("node.address", "node.age", "node.id", "node.name", "node.state")
# Metavars of arguments that take a comma-separated list.
_LISTS = frozenset({"KEYS", "GROUP_CALLS"})
# The part of a requirement before its last term, whose key is completed.
_BEFORE_TERM = re.compile(r"(?:.*(?:[,(|!:&]|\b(?:and|or|not) )\s*)?")
_KEY_START = re.compile(r"[A-Za-z0-9_./-]*")


def candidates(words: Sequence[str]) -> tuple[str, list[str]]:
    """Returns `FILES` or `WORDS`, and the words that can stand at the cursor.

    `words`: those after `shoal`; the last one is at the cursor, and may be "".
    """
    *before, current = _joined([_unquoted(word) for word in words]) or [""]
    kind, found = _candidates(before, current)
    if "=" in words[-2:]:
        # Bash splits a word at this sign and replaces what follows; other shells replace the whole word.
        kept = len(current.rpartition("=")[0]) + 1
        found = [word[kept:] for word in found]
    return kind, found


def _candidates(before: Sequence[str], current: str) -> tuple[str, list[str]]:
    if (found := _leading_value(before, current)) is not None:
        return found
    name, given = _command(before)
    if not name:
        return _of(_first_words(given), current)
    parser = command_of(name).parser(name)
    if given and (action := _option_with_value(parser, given[-1])) is not None:
        return _values(action, current, before)
    if current.startswith("-"):
        option, equals, value = current.partition("=")
        action = _option_with_value(parser, option) if equals else None
        if action is None:
            return _of(parser.option_words(), current)
        kind, found = _values(action, value, before)
        return kind, [f"{option}={word}" for word in found]
    positional = _positional(parser, given)
    return (WORDS, []) if positional is None else _values(positional, current, before)


def _unquoted(word: str) -> str:
    """Removes the quotes around a word. The word being completed may lack its closing quote."""
    return word[1:].removesuffix(word[0]) if word[:1] in ("'", '"') else word


def _joined(words: Sequence[str]) -> list[str]:
    """Joins `--option=value` and `key=value`, which bash passes as three words."""
    joined: list[str] = []
    for word in words:
        if joined and (word == "=" or joined[-1].endswith("=")):
            joined[-1] += word
        else:
            joined.append(word)
    return joined


def _leading_value(before: Sequence[str], current: str) -> tuple[str, list[str]] | None:
    """Completes the value of `--socket` or `-o` before the command. Returns None if the cursor is elsewhere."""
    if not before or before[-1] not in _LEADING or _command(before[:-1])[0]:
        return None
    return (FILES, []) if _LEADING[before[-1]] == "PATH" else _of(FORMATS, current)


def _command(before: Sequence[str]) -> tuple[str, list[str]]:
    """Returns the command name and the words after it, skipping leading options.

    If the words name no complete command yet, returns "" and these words.
    """
    position = 0
    while position < len(before) and before[position].startswith("-"):
        position += 2 if before[position] in _LEADING else 1
    rest = list(before[position:])
    for length in (2, 1):
        name = " ".join(rest[:length])
        if len(rest) >= length and name in COMMANDS:
            return name, rest[length:]
    return "", rest


def _first_words(given: Sequence[str]) -> list[str]:
    """Returns the actions of the command group in `given`; if `given` is empty, all commands and leading options."""
    if given:
        return [name.partition(" ")[2] for name in COMMANDS if name.partition(" ")[0] == given[0] and " " in name]
    return [*dict.fromkeys(name.partition(" ")[0] for name in COMMANDS), "--socket", "--output", "--help"]


def _option_with_value(parser: Parser, word: str) -> argparse.Action | None:
    """Returns the option that `word` names, if it takes a value."""
    action = parser.options_by_word().get(word)
    return action if action is not None and action.nargs != 0 else None


def _positional(parser: Parser, given: Iterable[str]) -> argparse.Action | None:
    """Returns the positional argument that comes next."""
    taken, skip = 0, False
    for word in given:
        if skip or word.startswith("-"):
            skip = not skip and _option_with_value(parser, word) is not None
        else:
            taken += 1
    arguments = parser.positionals()
    if taken < len(arguments):
        return arguments[taken]
    return arguments[-1] if arguments and arguments[-1].nargs in ("+", "*") else None


def _values(action: argparse.Action, current: str, before: Sequence[str]) -> tuple[str, list[str]]:
    """Returns the possible values of an argument."""
    name = str(action.metavar or action.dest).upper()
    if closed := action.choices or getattr(action, "values", ()):
        done = current[: current.rfind(",") + 1] if name in _LISTS else ""
        return _of((done + str(word) for word in closed), current)
    if name in _FILE_NAMES:
        return FILES, []
    if (lookup := getattr(action, "ask", None)) is not None:
        call, rows, field = lookup
        return _of(_ask(before, call, {}, rows, lambda found: (row[field] for row in found)), current)
    names = {*name.split("|")}
    found = _asked_nodes(before, _node_names) if names & _NODE_NAMES else ()
    keys = _label_candidates(before, current, _NODE_FACTS if "REQ" in name else ()) if names & _LABEL_NAMES else ()
    return WORDS, [*_of(found, current)[1], *keys]


def _label_candidates(before: Sequence[str], current: str, more: Iterable[str]) -> list[str]:
    """Completes the label key at the end of the requirement `current`, from the cluster's label keys and `more`."""
    start = _BEFORE_TERM.match(current)
    done = start[0] if start is not None else ""
    if not _KEY_START.fullmatch(current[len(done) :]):
        return []
    return [done + key for key in _of((*_asked_nodes(before, _label_keys), *more), current[len(done) :])[1]]


def _asked_nodes(before: Sequence[str], read: Callable[[Sequence[dict[str, Any]]], Iterable[str]]) -> Iterable[str]:
    return _ask(before, "members", {"labels": read is _label_keys}, "nodes", read)


def _ask(
    before: Sequence[str],
    call: str,
    args: dict[str, Any],
    rows: str,
    read: Callable[[Sequence[dict[str, Any]]], Iterable[str]],
) -> Iterable[str]:
    """Calls the agent, and returns the shell-safe words that `read` extracts from `answer[rows]`; none on an error."""
    from ..client.client import Client

    path = next((value for word, value in pairwise(before) if word == "--socket"), None)
    path = path or next((word.partition("=")[2] for word in before if word.startswith("--socket=")), None)
    try:
        with Client(path, timeout=_ANSWER_SECONDS) as client:
            return filter(is_word, list(read(client.call(call, args)[rows])))
    except (ShoalError, OSError, LookupError, TypeError, ValueError, AttributeError):
        return []


def _node_names(nodes: Sequence[dict[str, Any]]) -> Iterable[str]:
    return (node["name"] if is_word(node["name"]) else node["node_id"] for node in nodes)


def _label_keys(nodes: Sequence[dict[str, Any]]) -> Iterable[str]:
    return (key for node in nodes for key in node["labels"] or ())


def _of(words: Iterable[str], current: str) -> tuple[str, list[str]]:
    return WORDS, sorted({word for word in words if word.startswith(current)})
