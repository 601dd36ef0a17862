"""Finds the shell completions for the word at the cursor of a `shoal` command line.

The scripts of the shells (`commands/completion`) pass the words so far, and insert the result without evaluating it.
Completions come from the parsers, so the scripts need no second description of the commands. Names come from the agent,
and are offered only if they need no quoting in a shell. This module never raises and never prints; a failed completion
offers nothing.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

from ..errors import ShoalError
from .command import FORMATS, command_of
from .entry import LEADING, actions_of, split_leading
from .output import Answer, is_word
from .parser import Parser
from .table import COMMANDS

# Tells the shell to complete a file name by itself.
FILES = "files"
WORDS = "words"

# Timeout in seconds for asking the agent. If it does not answer, no names are offered.
_ANSWER_SECONDS = 2.0
# Metavars (argument names in the help), grouped by what completes them: files or label keys. NODE gets nodes.
_FILE_NAMES = frozenset(
    {"PATH", "FILE", "SOCKET", "HTTP_SOCKET", "STATE_DIR", "KEY_FILE", "LABELS_DIR", "PROBES_DIR", "DISK_PATHS"}
)
_LABEL_NAMES = frozenset({"KEY", "LABEL", "LABEL[:SKEW]", "REQ", "REQUIREMENT", "SEL", "[WEIGHT:]REQ"})
# The keys of `capabilities.values.labels.NODE_FACTS`, whose import would delay each Tab.
_NODE_FACTS = ("node.address", "node.age", "node.id", "node.name", "node.state")
# Metavars of arguments that take a comma-separated list.
_LISTS = frozenset({"KEYS", "GROUP_CALLS"})
# The part of a requirement before its last term, whose key is completed.
_BEFORE_TERM = re.compile(r"(?:.*(?:[,(|!:&]|\b(?:and|or|not) )\s*)?")
_KEY_START = re.compile(r"[A-Za-z0-9_./-]*")


def completions(words: Sequence[str]) -> tuple[str, list[str]]:
    """Returns `FILES` or `WORDS`, and the completions of the word at the cursor.

    `words`: the words after `shoal`; the last one is at the cursor, and may be "".
    """
    *before, current = _joined([_unquoted(word) for word in words]) or [""]
    offers = _offers(before, current)
    if offers is None:
        return FILES, []
    # Bash splits a word at `=` and replaces what follows; other shells replace the whole word.
    start = len(current.rpartition("=")[0]) + 1 if "=" in words[-2:] else 0
    return WORDS, [word[start:] for word in sorted(set(offers)) if word.startswith(current)]


def _offers(before: Sequence[str], current: str) -> Iterable[str] | None:
    """Returns the words for this position, also those that do not begin with `current`; None for a file name."""
    name, given = _command(before)
    if not name:
        return _before_command(before, given)
    parser = command_of(name).parser(name)
    if given and (action := _option_with_value(parser, given[-1])) is not None:
        return _values(action, current, before)
    if current.startswith("-"):
        option, equals, value = current.partition("=")
        action = _option_with_value(parser, option) if equals else None
        if action is None:
            return parser.option_words()
        values = _values(action, value, before)
        return None if values is None else [f"{option}={word}" for word in values]
    positional = _positional(parser, given)
    return [] if positional is None else _values(positional, current, before)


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


def _command(before: Sequence[str]) -> tuple[str, list[str]]:
    """Returns the command name and the words after it, skipping leading options.

    If the words name no complete command yet, returns "" and these words.
    """
    _, rest = split_leading(list(before))
    for length in (2, 1):
        name = " ".join(rest[:length])
        if len(rest) >= length and name in COMMANDS:
            return name, rest[length:]
    return "", rest


def _before_command(before: Sequence[str], group: Sequence[str]) -> Iterable[str] | None:
    """Returns the values of a leading option, the actions of a group such as `keys`, or all first words."""
    if before and before[-1] in LEADING:
        return None if before[-1] == "--socket" else FORMATS
    if group:
        return actions_of(group[0])
    return [*(name.partition(" ")[0] for name in COMMANDS), "--socket", "--output", "--help"]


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


def _values(action: argparse.Action, current: str, before: Sequence[str]) -> list[str] | None:
    """Returns the possible values of an argument; None for a file name."""
    name = str(action.metavar or action.dest).upper()
    if choices := action.choices or getattr(action, "values", ()):
        typed = current[: current.rfind(",") + 1] if name in _LISTS else ""
        return [typed + str(word) for word in choices]
    if name in _FILE_NAMES:
        return None
    if (lookup := getattr(action, "ask", None)) is not None:
        call, rows, field = lookup
        return _ask(before, call, {}, lambda answer: (row[field] for row in answer[rows]))
    names = set(name.split("|"))
    nodes = _ask(before, "members", {"labels": False}, _node_names) if "NODE" in names else []
    keys = _with_label_keys(before, current, _NODE_FACTS if "REQ" in name else ()) if names & _LABEL_NAMES else []
    return nodes + keys


def _with_label_keys(before: Sequence[str], current: str, more: Iterable[str]) -> list[str]:
    """Completes the label key at the end of the requirement `current`, from the cluster's label keys and `more`."""
    start = _BEFORE_TERM.match(current)
    typed = start[0] if start is not None else ""
    if not _KEY_START.fullmatch(current[len(typed) :]):
        return []
    return [typed + key for key in (*_ask(before, "members", {"labels": True}, _label_keys), *more)]


def _ask(before: Sequence[str], call: str, args: Answer, read: Callable[[Answer], Iterable[str]]) -> list[str]:
    """Calls the agent, and returns the shell-safe words that `read` extracts from the answer; [] on an error."""
    from ..client.client import Client

    path = next((value for word, value in pairwise(before) if word == "--socket"), None)
    path = path or next((word.partition("=")[2] for word in before if word.startswith("--socket=")), None)
    try:
        with Client(path, timeout=_ANSWER_SECONDS) as client:
            return list(filter(is_word, read(client.call(call, args))))
    except (ShoalError, OSError, LookupError, TypeError, ValueError, AttributeError):
        return []


def _node_names(answer: Answer) -> Iterable[str]:
    return (node["name"] if is_word(node["name"]) else node["node_id"] for node in answer["nodes"])


def _label_keys(answer: Answer) -> Iterable[str]:
    return (key for node in answer["nodes"] for key in node["labels"] or ())
