"""The base of all commands: the parser, the common options, and the client."""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import sys
from importlib import import_module

from ..errors import UsageError
from .output import write_json
from .table import COMMANDS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from typing import Any, NoReturn, TypeVar

    from ..client.checked import CheckedClient
    from ..errors import ShoalError

    _Value = TypeVar("_Value")


FORMATS = ("table", "wide", "json", "jsonl", "name")
# Limit in seconds for an answer, so that scripts do not hang on a stopped agent.
TIMEOUT_S = 10.0
_DAY_S, _YEAR_D = 24 * 3600, 366
# Limit of digits of a 64-bit number.
_DIGITS = 20

# Separates an error of the arguments from its hint.
_HINT = "\n  hint: "
# Options that users guess -> our option, where the spelling gives no hint. The setting of `--join` is gossip.seeds.
_SYNONYMS = {"--seed": "--join", "--seeds": "--join"}


class Parser(argparse.ArgumentParser):
    """A parser that accepts only complete option names, so that new options never change old scripts.

    Mistakes get a hint.
    """

    def __init__(self, name: str) -> None:
        _, about, example = COMMANDS[name]
        super().__init__(
            prog=f"shoal {name}",
            description=about[0].upper() + about[1:] + ".",
            epilog=f"example: {example}",
            allow_abbrev=False,
            formatter_class=_formatter,
        )

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        self._arguments = arguments = [*self._with_defaults(arguments)]
        for word in arguments:
            if word in ("-o--", f"{word.partition('=')[0]}=--") and word[0] == "-":
                # argparse would ignore this value and return a list.
                self.error(f"argument {word[:-2].rstrip('=')}: expected one argument")
        # Intermixed parsing allows options between positionals; plain parsing would lose optional positionals there.
        options, unknown = self.parse_known_intermixed_args(arguments)
        if unknown:
            self.error(f"unrecognized arguments: {' '.join(unknown)}{self._nearest(unknown[0])}")
        return options

    def _with_defaults(self, arguments: Sequence[str]) -> Iterator[str]:
        """Yields the arguments, and fills in an option's optional value if the next word is not a valid value.

        Otherwise argparse would use the next word as its value: `shoal members --watch gpu-box`.
        """
        for word, following in zip(arguments, (*arguments, "-")[1:], strict=True):
            action = self._option_string_actions.get(word)
            if action is None or action.nargs != "?" or following.startswith("-"):
                yield word
                continue
            try:
                action.type(following)  # pyright: ignore[reportCallIssue, reportOptionalCall, reportUnknownMemberType]
                yield word
            except argparse.ArgumentTypeError:
                yield f"{word}={action.const}"

    def option_words(self) -> list[str]:
        """Returns all options, long and short."""
        return sorted(self._option_string_actions, key=lambda word: word.lstrip("-"))

    def options_by_word(self) -> dict[str, argparse.Action]:
        """Returns the options by each of their names."""
        return dict(self._option_string_actions)

    def positionals(self) -> list[argparse.Action]:
        """Returns the positional arguments in order."""
        return [action for action in self._actions if not action.option_strings]

    def add_defaults_to_help(self) -> None:
        """Adds the default to the help of each option that takes a value."""
        for action in self._actions:
            if action.option_strings and action.nargs != 0 and action.help and "default" not in action.help:
                action.help += " [required]" if action.required else " [default: none]"

    def error(self, message: str) -> NoReturn:
        """Prints the error before the usage, which can be long."""
        if wants_json(getattr(self, "_arguments", ())):
            what, _, hint = message.partition(_HINT)
            write_json_error(UsageError(what, hint=hint or None))
        self._print_message(f"{self.prog}: {message}\n", sys.stderr)
        self.print_usage(sys.stderr)
        self.exit(2)

    def _nearest(self, word: str) -> str:
        from ...capabilities.values.errors import nearest

        option, known = word.partition("=")[0], self.option_words()
        if _SYNONYMS.get(option) in known:
            option = _SYNONYMS[option]
        close = nearest(option, known) if word.startswith("-") else None
        return f"{_HINT}did you mean {close}?" if close else ""


def _formatter(prog: str) -> argparse.HelpFormatter:
    """Makes a formatter with the terminal's width. argparse would import `shutil` for it, which takes time."""
    try:
        width = int(os.environ.get("COLUMNS") or os.get_terminal_size(sys.stdout.fileno()).columns)
    except (OSError, ValueError):
        width = 80
    return argparse.RawDescriptionHelpFormatter(prog, width=max(width - 2, 40))


def offer(action: argparse.Action, words: Iterable[str] = (), *, ask: tuple[str, str, str] | None = None) -> None:
    """Sets the words that shell completion offers for an argument, or for each item of a list argument.

    `choices` is not used, because argparse would then refuse other words without suggesting the nearest one. `ask` gets
    the words from the agent: it names the call, the list in the answer, and the field of each row.
    """
    action.values = (*words,)  # pyright: ignore[reportAttributeAccessIssue]
    action.ask = ask  # pyright: ignore[reportAttributeAccessIssue]


class Subcommand:
    """One command. `declare` adds its arguments to a parser; `run` executes it and returns the exit code.

    `prints_text`: `run` ignores the format. With `-o json`, its text becomes the field `text` of one object.
    """

    def __init__(
        self,
        declare: Callable[[Parser], object],
        run: Callable[[argparse.Namespace], int],
        *,
        formats: Sequence[str] = ("table", "json"),
        prints_text: bool = False,
        asks_agent: bool = True,
    ) -> None:
        self.declare = declare
        self.run = run
        self.formats: Sequence[str] = formats
        self._prints_text = prints_text
        self.asks_agent = asks_agent

    def parser(self, name: str) -> Parser:
        parser = Parser(name)
        self.declare(parser)
        if self.asks_agent:
            parser.add_argument(
                "--socket",
                metavar="PATH",
                help="socket of the agent [SHOAL_API_SOCKET; default: the user's own, else /run/shoal/api.sock]",
            )
        parser.add_argument("-o", "--output", choices=self.formats, help=f"output format [default: {self.formats[0]}]")
        parser.add_defaults_to_help()
        return parser

    def main(self, name: str, arguments: Sequence[str]) -> int:
        options = self.parser(name).parse(arguments)
        options.output_given = options.output is not None
        options.output = options.output or self.formats[0]
        if self._prints_text and options.output == "json":
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                code = self.run(options)
            write_json({"text": printed.getvalue()})
            return code
        return self.run(options)


def command_of(name: str) -> Subcommand:
    """Imports the module of a command, and returns the command."""
    return import_module(f".commands.{COMMANDS[name][0]}", __package__).COMMANDS[name]


def wants_json(arguments: Sequence[str]) -> bool:
    """Returns True if the arguments ask for JSON. Used before parsing, because parsing can fail."""
    following = (*arguments[1:], "")
    given = [after for word, after in zip(arguments, following, strict=False) if word in ("-o", "--output")]
    given += [word.partition("=")[2] for word in arguments if word.startswith("--output=")]
    given += [word[2:].removeprefix("=") for word in arguments if word.startswith("-o") and word != "-o"]
    return any(form in ("json", "jsonl") for form in given)


def write_json_error(error: ShoalError) -> None:
    """Writes the error to stdout as one line of JSON, for programs that read only stdout."""
    import json

    fields = {"kind": error.kind, "message": error.message, "hint": error.hint}
    sys.stdout.write(json.dumps({"error": fields}) + "\n")
    sys.stdout.flush()


def nothing(_parser: Parser) -> None:
    """Declares no arguments."""


def agent(options: argparse.Namespace) -> CheckedClient:
    """Returns a client of the agent that checks the form of all answers."""
    from ..client.checked import CheckedClient  # `shoal run` needs no client

    return CheckedClient(options.socket or None, timeout=TIMEOUT_S)


def ask(options: argparse.Namespace, call: str, **args: object) -> dict[str, Any]:
    """Makes one call to the agent, without the arguments that are None."""
    return agent(options).call(call, present(**args))


def present(**values: object) -> dict[str, Any]:
    """Returns the values that are not None. An option that the user omitted is None."""
    return {name: value for name, value in values.items() if value is not None}


def pair(text: str) -> tuple[str, str]:
    """Splits an argument KEY=VALUE."""
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise argparse.ArgumentTypeError(f"expected KEY=VALUE, not {text!r}")
    return key, value


def label(text: str) -> tuple[str, bool | int | str]:
    """Parses an argument KEY=VALUE. The agent checks both parts."""
    from ..config.label_text import NoLabelText, label_from_text

    key, value = pair(text)
    try:
        return key, label_from_text(value)
    except NoLabelText as error:
        raise argparse.ArgumentTypeError(f"{key}: {error}") from None


def by_key(pairs: Iterable[tuple[str, _Value]]) -> dict[str, _Value]:
    """Returns the pairs KEY=VALUE as a map.

    Raises:
        UsageError: a key is given twice with different values.
    """
    values: dict[str, _Value] = {}
    for key, value in pairs:
        held = values.setdefault(key, value)
        if (type(held), held) != (type(value), value):
            raise UsageError(f"{key} is given twice")
    return values


def read_input(most: int) -> str:
    """Reads stdin as text, up to `most` characters, without the byte order mark of editors on Windows.

    Raises:
        UsageError: the input cannot be decoded as text.
    """
    try:
        return sys.stdin.read(most).removeprefix("\ufeff")
    except UnicodeDecodeError:
        raise UsageError("standard input is not text") from None


def whole(text: str) -> int | None:
    """Returns a number from digits; None for other text or too many digits."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _DIGITS else None


def between(least: int, most: int) -> Callable[[str], int]:
    """Returns the type of an argument that is a whole number in this range."""

    def parse(text: str) -> int:
        number = whole(text)
        if number is None or not least <= number <= most:
            raise argparse.ArgumentTypeError(f"expected a whole number from {least} to {most}, not {text!r}")
        return number

    return parse


positive: Callable[[str], int] = between(1, 1_000_000)


def seconds(text: str) -> float:
    """Parses a duration: `30`, `1.5`, `30s`, `5m` or `1h`, at most a day. Returns seconds."""
    number, unit = (text[:-1], text[-1]) if text[-1:] in ("s", "m", "h") else (text, "s")
    try:
        value = float(number) * {"s": 1, "m": 60, "h": 3600}[unit]
    except ValueError:
        value = -1.0
    if not 0 < value <= _DAY_S:
        raise argparse.ArgumentTypeError(f"expected a time such as 30s, 5m or 1h, at most 24h, not {text!r}")
    return value


def duration(text: str) -> float:
    """Parses a duration as `seconds` does, and also days (`7d`), at most a year."""
    days = whole(text[:-1]) if text[-1:] == "d" else None
    if days is not None and 0 < days <= _YEAR_D:
        return float(days * _DAY_S)
    try:
        return seconds(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"expected a time such as 30m, 2h or 7d, not {text!r}") from None
