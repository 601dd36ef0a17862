"""Parses the `#SBATCH` lines of a script, as sbatch(1) defines them, into values for `submit`'s options. No I/O.

Directives that mean nothing without Slurm are listed in one warning. A directive that shoal cannot parse or cannot obey
is an error.
"""

from __future__ import annotations

import contextlib
import math
import re
import shlex
from collections.abc import Generator, Iterator
from typing import Any, NamedTuple

from ....errors import ShoalError, UsageError
from ...model.options import JobOptions
from .sbatch_options import (
    DEFAULT_VALUES,
    REFUSAL_BY_DIRECTIVE,
    RESOURCE_LIST_DIRECTIVES,
    SWITCH_LETTERS,
    Refusal,
    directive_name,
    resource_refusal,
)
from .sbatch_values import PARSER_BY_DIRECTIVE, GpuRequest

DIRECTIVE_PATTERN = re.compile(r"^[^\S\n]*#SBATCH(?!\w)", re.MULTILINE | re.IGNORECASE)
# The directives that may have no value. An empty list of nodes or features means no condition.
_MAY_BE_EMPTY = ("nodelist", "exclude", "constraint", "exclusive")
_MEMORY_DIRECTIVES = ("mem", "mem-per-cpu", "mem-per-gpu")
# The letters of Slurm's filename patterns for which `--log` has no field: the last digit of the array index, the
# restart count, and Slurm's own unique id.
_UNSUPPORTED_PATTERN_LETTERS = "brS"
# Slurm pads a number in a filename to at most this many digits.
_MAX_PADDING = 10


class _Directive(NamedTuple):
    """One option of an `#SBATCH` line, as it is written."""

    line_number: int
    option: str
    text: str


class SbatchDirectives:
    """The parsed `#SBATCH` lines of a script. The constructor raises UsageError for an invalid line.

    `values` maps each directive's long name to its value. If a directive is repeated, the last one wins.
    """

    def __init__(self, text: str, path: str, *, is_lenient: bool = False) -> None:
        """Parses the `#SBATCH` lines in `text`. `path` names the script in messages.

        With `is_lenient`, a directive that would be refused is ignored with a warning.
        """
        self.is_lenient: bool = is_lenient
        self.values: dict[str, Any] = {}
        self.warnings: list[str] = []
        self.gpu_types: dict[str, str] = {}
        """The GPU types that the script asks for, each with the name of the directive that gives it."""
        self._path = path
        self._written: dict[str, _Directive] = {}
        self._refusals: list[tuple[str, str, Refusal]] = []
        """What shoal cannot obey: the directive's name, the words for it, and what to do instead."""
        self._ignored_options: list[str] = []
        is_before_first_command = True
        for line_number, line in enumerate(text.split("\n"), 1):
            if not DIRECTIVE_PATTERN.match(line):
                is_blank_or_comment = line.lstrip()[:1] in ("", "#")
                if not is_blank_or_comment:
                    is_before_first_command = False
            elif not is_before_first_command:
                self.warn_at_line(line_number, "ignored, as by Slurm: #SBATCH after the first command")
            elif not line.startswith("#SBATCH"):
                self.warn_at_line(line_number, "ignored, as by Slurm: #SBATCH must begin the line, in capitals")
            else:
                with self._refusing_errors(line_number):
                    self._collect_options(line_number, line.removeprefix("#SBATCH"))
        if self._ignored_options:
            self.warnings.append(f"{path}: ignored: {', '.join(dict.fromkeys(self._ignored_options))}")

        # Parse only the last value of each directive, because a list of nodes can take long to expand.
        for name, directive in self._written.items():
            with self._refusing_errors(directive.line_number):
                self._parse_value(name, directive)
        if self.nodes * self.values.get("ntasks-per-node", math.inf) < self.values.get("ntasks", 1):
            self.refuse("ntasks", "--ntasks is more than --nodes times --ntasks-per-node")

    def warn_about_directive(self, name: str, text: str) -> None:
        """Adds a warning that cites the line of the directive with the long option name `name`."""
        self.warn_at_line(self._written[name].line_number, text)

    def warn_at_line(self, line_number: int, text: str) -> None:
        self.warnings.append(f"line {line_number} of {self._path}: {text}")

    def refuse(self, name: str, text: str, hint: str | None = None) -> None:
        """Raises a UsageError that cites the line of the directive with the long option name `name`, unless lenient."""
        self._refuse_at_line(self._written[name].line_number, text, hint)

    def _refuse_at_line(self, line_number: int, text: str, hint: str | None = None) -> None:
        if not self.is_lenient:
            raise UsageError(f"line {line_number} of {self._path}: {text}", hint=hint) from None
        self.warn_at_line(line_number, f"{text}; the directive is ignored")

    @contextlib.contextmanager
    def _refusing_errors(self, line_number: int) -> Generator[None]:
        try:
            yield
        except ValueError as error:
            self._refuse_at_line(line_number, str(error))
        except ShoalError as error:
            self._refuse_at_line(line_number, error.message, error.hint)

    def _collect_options(self, line_number: int, line: str) -> None:
        for option, text in _split_options(line):
            with self._refusing_errors(line_number):
                name = directive_name(option)
                if name is None:
                    self._ignored_options.append(option)
                elif name in ("requeue", "no-requeue"):
                    self.values["requeue"] = name == "requeue"
                else:
                    self._written[name] = _Directive(line_number, option, text)

    def _parse_value(self, name: str, directive: _Directive) -> None:
        """Parses one directive into `values`, and records any part of it that shoal cannot obey. Raises ValueError."""
        _, option, text = directive
        if name in REFUSAL_BY_DIRECTIVE:
            if text not in DEFAULT_VALUES.get(name, ()):
                self._refusals.append((name, f"--{name}", REFUSAL_BY_DIRECTIVE[name]))
            return
        if not text and name not in _MAY_BE_EMPTY:
            raise ValueError(f"{option} has no value")
        if name in RESOURCE_LIST_DIRECTIVES:
            self._refuse_resources(name, re.split("[,;|]", text))
            return
        try:
            value = PARSER_BY_DIRECTIVE[name](text)
        except ValueError as error:
            raise ValueError(f"{option}: expected {error}, got {text!r}") from None

        if isinstance(value, GpuRequest):
            self.gpu_types |= dict.fromkeys(value.types, name)
            self._refuse_resources(name, value.other_resources)
            value = value.number
        self.values[name] = value

    def _refuse_resources(self, name: str, entries: list[str]) -> None:
        self._refusals += ((name, f"--{name}={entry}", resource_refusal(entry)) for entry in entries if entry)

    def check_obeyed(self, options: JobOptions) -> None:
        """Raises UsageError for a directive that shoal cannot obey, unless one of the user's options replaces it."""
        for name, words, refusal in self._refusals:
            if not refusal.is_replaced(options):
                self.refuse(name, f"shoal cannot obey {words}", refusal.hint)

    def whole_node_directives(self, options: JobOptions) -> list[str]:
        """Returns the directives that ask for a whole node. `--cpus` or `--memory` replaces them."""
        names = ["exclusive"] if "exclusive" in self.values and options.cpus is None else []
        return names + [name for name in _MEMORY_DIRECTIVES if self.values.get(name) == 0 and options.memory is None]

    def whole_core_directives(self, options: JobOptions) -> list[str]:
        """Returns the directives that make each CPU a whole core. `--cpus` replaces them."""
        get = self.values.get
        applies = {
            "hint": get("hint"),
            "threads-per-core": get("threads-per-core") == 1,
            "ntasks-per-core": get("ntasks-per-core") == 1 and get("cpus-per-task", 1) == 1,
        }
        return [name for name in applies if applies[name] and options.cpus is None]

    @property
    def nodes(self) -> int:
        """The number of nodes that the script asks for. As in Slurm, no node is without a task."""
        get = self.values.get
        if (tasks := get("ntasks")) is None:
            return get("nodes", 1)
        return min(tasks, get("nodes") or math.ceil(tasks / get("ntasks-per-node", tasks)))

    def resources_per_node(self, cpus: int | None, gpus: int | None) -> tuple[int, int, int]:
        """Returns the CPUs, GPUs and MiB of memory that the script needs on one node.

        `cpus` and `gpus` override the script's directives, unless they are None.
        """
        get = self.values.get
        if gpus is None:
            gpus = self._gpus_per_node()
        if cpus is None:
            tasks = self.tasks_per_node(gpus)
            cpus = int(get("cpus-per-task", 0) * tasks or get("cpus-per-gpu", 0) * gpus or tasks)
            cpus = max(cpus, int(get("mincpus", 1)))
        return cpus, gpus, get("mem") or get("mem-per-cpu", 0) * cpus or get("mem-per-gpu", 0) * gpus

    def _gpus_per_node(self) -> int:
        get = self.values.get
        if named := get("gres") or get("gpus-per-node") or math.ceil(get("gpus", 0) / self.nodes):
            return named
        tasks = self.tasks_per_node(0)
        return get("gpus-per-task", 0) * tasks or math.ceil(tasks / get("ntasks-per-gpu", math.inf))

    def tasks_per_node(self, gpus: int) -> int:
        """Returns the number of Slurm tasks (processes) that the script asks for on a node with `gpus` of its GPUs."""
        get = self.values.get
        if "ntasks" in self.values:  # then `--ntasks-per-node` is only an upper limit
            return math.ceil(self.values["ntasks"] / self.nodes)
        if get("gpus") and get("gpus-per-task") and not get("ntasks-per-node"):
            return max(1, gpus // self.values["gpus-per-task"])
        return get("ntasks-per-node") or get("ntasks-per-gpu", 0) * gpus or 1

    def log_pattern(self, directive: str, *, name: str, user: str, is_array: bool) -> str:
        """Returns the file of `--output` or `--error` in the format of `--log`. Raises UsageError."""
        with self._refusing_errors(self._written[directive].line_number):
            return convert_log_pattern(self.values[directive], name=name, user=user, is_array=is_array)
        return ""


def _split_options(text: str) -> Iterator[tuple[str, str]]:
    """Yields each option of one `#SBATCH` line with its value, which is "" if it has none. Raises ValueError."""
    try:
        words = shlex.split(text.replace("\N{NO-BREAK SPACE}", " "), comments=True)
    except ValueError:
        raise ValueError("a quote is not closed, or the line ends with a backslash") from None
    words.reverse()  # so that `pop` takes the next word
    while words:
        word = words.pop()
        if re.match(f"-[{SWITCH_LETTERS}][A-Za-z]", word):
            word, rest = word[:2], word[2:]
            words.append(f"-{rest}")
        # Split `--time=30` or `-t30` into the option and its attached value.
        match = re.fullmatch(r"(--[A-Za-z][\w-]*(?==|$)|-[A-Za-z])=?(.*)", word)
        if match is None:
            raise ValueError(f"expected an option such as --time=30, got {word!r}")
        option, value = match.groups()
        # Without an attached value, the next word is the value, unless that word is another option.
        if not value and words and not re.match("--?[A-Za-z]", words[-1]):
            value = words.pop()
        yield option, value


def convert_log_pattern(pattern: str, *, name: str, user: str, is_array: bool) -> str:
    """Converts a Slurm filename pattern, such as `%x-%j.out`, to the format of `--log`.

    As in Slurm, a backslash anywhere in the pattern turns off all replacements. Raises ValueError for a letter that
    shoal cannot replace.
    """

    def escape_braces(text: str) -> str:
        return text.replace("{", "{{").replace("}", "}}")

    def convert_placeholder(match: re.Match[str]) -> str:
        """Converts one placeholder, such as `%4a`, to a format field such as `{task:04}`. Unknown letters stay."""
        width, letter = match.groups()
        if letter in _UNSUPPORTED_PATTERN_LETTERS:
            raise ValueError(
                f"shoal cannot replace {match[0]} in a file's name; leave it out, or name the file with --log"
            )
        padding = f":0{min(int(width), _MAX_PADDING)}" if width.strip("0") else ""
        job, task, rank = (f"{{{field}{padding}}}" for field in ("number", "task", "rank"))
        unique_id = f"{job}_{{task}}" if is_array else job  # Slurm gives each task of an array its own job id
        replacements = {
            "A": job,
            "a": task,
            "j": unique_id,
            "J": unique_id,
            "t": rank,
            "n": rank,
            "N": "{node}",
            "s": "batch",
            "%": "%",
            "x": escape_braces(name.replace("/", "_")),
            "u": escape_braces(user),
        }
        return replacements.get(letter, match[0])

    if "\\" in pattern:
        return escape_braces(pattern.replace("\\", ""))
    return re.sub(r"%([0-9]{0,3})(.)", convert_placeholder, escape_braces(pattern))
