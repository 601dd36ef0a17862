"""Parses the `#SBATCH` lines of a script, as sbatch(1) defines them, into values for `submit`'s options. No I/O.

Directives that mean nothing without Slurm are listed in one warning. An ignored directive that may change the result
gets its own warning. A directive that shoal cannot parse, or without which jobs would run in another order, is an
error.

The value parsers raise ValueError with a description of the expected form, which becomes part of the error message.
"""

from __future__ import annotations

import math
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from typing import Any

from .....capabilities.values.errors import closest_match
from ....errors import ShoalError, UsageError
from ...queue.batch import parse_job_id, split_array_ranges_and_limit

DIRECTIVE_PATTERN = re.compile(r"^[^\S\n]*#SBATCH(?!\w)", re.MULTILINE | re.IGNORECASE)

_LONG_NAME_BY_LETTER = {
    "a": "array", "c": "cpus-per-task", "d": "dependency", "D": "chdir", "e": "error", "G": "gpus", "J": "job-name",
    "n": "ntasks", "N": "nodes", "o": "output", "t": "time", "w": "nodelist", "x": "exclude",
}  # fmt: skip
# Unsupported directives that may change a job's result, each with the advice that its warning gives.
_ADVICE_BY_UNSUPPORTED_OPTION = {
    **dict.fromkeys(("--constraint", "-C"), "shoal submit has --require"),
    **dict.fromkeys(("--licenses", "-L"), "shoal submit has --resource"),
    **dict.fromkeys(("--begin", "-b", "--hold", "-H"), "the job starts as soon as it can"),
    **dict.fromkeys(("--input", "-i"), "redirect the input in the script"),
    **dict.fromkeys(("--container", "--container-image", "--environment"), "start the container in the script"),
    "--tres-per-task": "write --gpus-per-task or --cpus-per-task",
    "--exclusive": "ask for all CPUs or GPUs of a node",
}
_TIME_PATTERN = re.compile(r"(?:([0-9]{1,6})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})")
_SIZE_PATTERN = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)(?:([KMGT])(?:I?B)?)?", re.IGNORECASE)
_MEBIBYTES_BY_UNIT = {"K": 1 / 1024, "M": 1, "G": 1 << 10, "T": 1 << 20}
_MAX_TIME_LIMIT_DAYS = 366
_SIGNAL_PATTERN = re.compile(r"(?:([RB]{1,2}):)?(?:SIG)?(\w{1,12})(?:@([0-9]{1,5}))?", re.IGNORECASE)
# Seconds before the time limit at which `--signal` is sent, if the directive gives no time.
_DEFAULT_SIGNAL_LEAD_SECONDS = 60
_HOST_PATTERN = re.compile(r"(?:[^\s,\[\]]++|\[[0-9,-]++\])++")
_MAX_HOSTS = 10_000
# Minimum similarity at which an unknown option counts as a typo. One wrong letter in a name of four scores 0.75.
_MIN_TYPO_SIMILARITY = 0.75


def parse_whole_number(value: object) -> int | None:
    return int(text) if re.fullmatch("[0-9]{1,20}", text := str(value)) else None


def _parse_count(text: str) -> int:
    if (number := parse_whole_number(text)) is None:
        raise ValueError("a whole number")
    return number


def _parse_positive_count(text: str) -> int:
    if not (number := parse_whole_number(text)):
        raise ValueError("a whole number from 1")
    return number


def _parse_time_limit(text: str) -> int | None:
    """Returns a Slurm time limit in seconds, or None for no limit."""
    if text.lower() in ("unlimited", "infinite", "-1"):
        return None
    match = _TIME_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError("minutes, MM:SS, HH:MM:SS, D-HH, D-HH:MM or D-HH:MM:SS")
    days, clock_time = match.groups()
    parts = clock_time.split(":")
    # The first part is hours if days or all three parts are given, and minutes in the other forms.
    unit_seconds = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    seconds = int(days or 0) * 86400
    seconds += sum(int(part) * unit for part, unit in zip(parts, unit_seconds, strict=False))
    if seconds > _MAX_TIME_LIMIT_DAYS * 86400:
        raise ValueError(f"a time of up to {_MAX_TIME_LIMIT_DAYS} days")
    return seconds or None


def parse_mebibytes(text: str) -> int:
    if (found := _SIZE_PATTERN.fullmatch(text)) is None:
        raise ValueError("a size such as 4000 (MiB), 500M or 16G")
    return math.ceil(float(found[1]) * _MEBIBYTES_BY_UNIT[(found[2] or "M").upper()])


def _parse_signal_directive(text: str) -> tuple[str, int, bool]:
    """Parses `--signal`. Returns the signal's name, the seconds before the time limit, and whether `B:` is given.

    With `B:`, only the script's shell gets the signal.
    """
    found = _SIGNAL_PATTERN.fullmatch(text)
    names = {word: each.name for each in signal.Signals for word in (str(each.value), each.name.removeprefix("SIG"))}
    if found is None or found[2].upper() not in names:
        raise ValueError("a signal such as USR1@120 or B:USR1@120")
    return names[found[2].upper()], int(found[3] or _DEFAULT_SIGNAL_LEAD_SECONDS), "B" in (found[1] or "").upper()


def _parse_hostlist(text: str) -> list[str]:
    """Expands a Slurm host list, such as `login,gpu[01-03,7],rack[1-2]n[1-4]`, into host names."""
    if _HOST_PATTERN.sub("", text).replace(",", "").strip():
        raise ValueError("names such as gpu1,gpu[02-04]")
    names: list[str] = []
    for host in _HOST_PATTERN.findall(text):
        first, *pieces = re.split(r"[\[\]]", host)
        prefixes = [first]
        for ranges, suffix in zip(pieces[::2], pieces[1::2], strict=True):
            numbers = _expand_number_ranges(ranges, (_MAX_HOSTS - len(names)) // len(prefixes))
            prefixes = [f"{start}{number}{suffix}" for start in prefixes for number in numbers]
        names += prefixes
    return names


def _expand_number_ranges(ranges: str, max_count: int) -> list[str]:
    """Expands ranges such as `01-03,7` into numbers, each zero-padded to the width of its range's first number."""
    numbers: list[str] = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        low, high = _parse_count(first), _parse_count(last or first)
        if not low <= high < low + max_count - len(numbers):
            raise ValueError(f"rising ranges, with at most {_MAX_HOSTS} names")
        numbers += (f"{number:0{len(first)}}" for number in range(low, high + 1))
    return numbers


def _parse_exports(text: str) -> dict[str, str]:
    return dict(part.split("=", 1) for part in text.split(",") if "=" in part[1:])


def _parse_dependency(text: str) -> dict[str, list[str]]:
    needed: dict[str, list[str]] = {"afterok": [], "afterany": []}
    for part in text.split(","):
        kind, *ids = (f"afterany:{part}" if part[:1].isdigit() else part).split(":")
        if kind.lower() not in needed or not ids or "?" in part:
            raise ValueError("afterok:JOB or afterany:JOB, the kinds that shoal has")
        needed[kind.lower()] += (str(parse_job_id(each)) for each in ids)
    return needed


def _parse_gpus(text: str) -> tuple[int, list[str], list[str]]:
    """Parses `[type:]count,...`.

    Returns the total GPU count, the GPU types, and an empty list, to match `_parse_generic_resources`.
    """
    entries = [entry.rpartition(":") for entry in text.split(",")]
    return sum(_parse_count(number) for _, _, number in entries), [kind for kind, _, _ in entries if kind], []


def _parse_generic_resources(text: str) -> tuple[int, list[str], list[str]]:
    """Parses `name[:type][:count],...`. Returns the GPU count, the GPU types, and the ignored non-GPU entries."""
    gpu_count = 0
    gpu_types: list[str] = []
    ignored_entries: list[str] = []
    for entry in text.split(","):
        name, *fields = entry.removeprefix("gres/").removeprefix("gres:").split(":")
        if name.lower() == "gpu":
            # A single field is a count if it has no letters, and a type if it has some. The default count is 1.
            has_count = len(fields) > 1 or (fields and not re.search("[A-Za-z]", fields[0]))
            if not has_count:
                fields.append("1")
            count, types, _ = _parse_gpus(":".join(fields))
            gpu_count += count
            gpu_types += types
        elif not re.fullmatch(r"[\w-]+", name):
            raise ValueError("gpu, gpu:COUNT or gpu:TYPE:COUNT")
        else:
            ignored_entries.append(entry)
    return gpu_count, gpu_types, ignored_entries


_PARSER_BY_DIRECTIVE: dict[str, Callable[[str], object]] = {
    **dict.fromkeys(
        ("cpus-per-task", "cpus-per-gpu", "ntasks", "ntasks-per-node", "ntasks-per-gpu"), _parse_positive_count
    ),
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), parse_mebibytes),
    **dict.fromkeys(("gpus", "gpus-per-node", "gpus-per-task"), _parse_gpus),
    **dict.fromkeys(("job-name", "output", "error", "chdir"), str),
    "nodes": lambda text: _parse_positive_count(text.partition("-")[0]),
    "gres": _parse_generic_resources,
    "time": _parse_time_limit,
    "array": split_array_ranges_and_limit,
    "signal": _parse_signal_directive,
    "export": _parse_exports,
    **dict.fromkeys(("nodelist", "exclude"), _parse_hostlist),
    "dependency": _parse_dependency,
}
# A script can run without these directives, so an invalid value gives a warning instead of an error.
_OPTIONAL_DIRECTIVES = ("signal", "export", "nodelist", "exclude", "ntasks-per-gpu")


class SbatchDirectives:
    """The parsed `#SBATCH` lines of a script. The constructor raises UsageError for an invalid line.

    `values` maps each directive's long name to its value. If a directive is repeated, the last one wins.
    """

    def __init__(self, text: str, path: str) -> None:
        """Parses the `#SBATCH` lines in `text`. `path` names the script in messages."""
        self.values: dict[str, Any] = {}
        self.warnings: list[str] = []
        self.gpu_types: dict[str, list[str]] = {}
        """The GPU types that the script asks for, by the name of the directive that gives them."""
        self._path = path
        self._line_numbers: dict[str, int] = {}
        self._harmless_options: list[str] = []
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
                self._parse_line(line_number, line.removeprefix("#SBATCH"))
        if self._harmless_options:
            self.warnings.append(f"{path}: ignored: {', '.join(dict.fromkeys(self._harmless_options))}")

    def warn_about_directive(self, name: str, text: str) -> None:
        """Adds a warning that cites the line of the directive with the long option name `name`."""
        self.warn_at_line(self._line_numbers[name], text)

    def warn_at_line(self, line_number: int, text: str) -> None:
        self.warnings.append(f"line {line_number} of {self._path}: {text}")

    def _parse_line(self, line_number: int, text: str) -> None:
        try:
            for option, value in _split_options(text):
                self._apply_option(line_number, option, value)
        except ValueError as error:
            raise UsageError(f"line {line_number} of {self._path}: {error}") from None
        except ShoalError as error:
            raise UsageError(f"line {line_number} of {self._path}: {error.message}", hint=error.hint) from None

    def _apply_option(self, line_number: int, option: str, text: str) -> None:
        """Parses one option of an `#SBATCH` line into `values`, or warns that the option is ignored."""
        if option in ("--requeue", "--no-requeue"):
            self.values["requeue"] = option == "--requeue"
            return
        if (name := _long_option_name(option)) is None:
            if option in _ADVICE_BY_UNSUPPORTED_OPTION:
                self.warn_at_line(line_number, f"{option} is ignored; {_ADVICE_BY_UNSUPPORTED_OPTION[option]}")
            elif suggestion := _suggest_option_name(option):
                self.warn_at_line(line_number, f"{option} is ignored; did you mean --{suggestion}?")
            else:
                self._harmless_options.append(option)
            return
        try:
            value: Any = _parse_option_value(name, option, text)
        except ValueError as error:
            if name not in _OPTIONAL_DIRECTIVES:
                raise
            self.warn_at_line(line_number, f"{error}; it is ignored")
            return
        if _PARSER_BY_DIRECTIVE[name] in (_parse_gpus, _parse_generic_resources):
            value, self.gpu_types[name], ignored_entries = value
            for part in ignored_entries:
                self.warn_at_line(line_number, f"{part} is ignored; shoal submit has --require and --resource")
        elif name.startswith("mem") and not value:
            self.warn_at_line(line_number, f"{option}=0, all memory of a node, is ignored; name an amount")
        self.values[name], self._line_numbers[name] = value, line_number

    def resources_per_node(self, cpus: int | None, gpus: int | None) -> tuple[int, int, int]:
        """Returns the CPUs, GPUs and MiB of memory that the script needs on one node.

        `cpus` and `gpus` override the script's directives, unless they are None.
        """
        get = self.values.get
        nodes, tasks = get("nodes", 1), self.tasks_per_node
        if gpus is None:
            per_node: int = get("gres", 0) or get("gpus-per-node", 0) or get("gpus-per-task", 0) * tasks
            gpus = per_node or math.ceil(int(get("gpus", 0)) / int(nodes))
        if cpus is None:
            cpus = int(get("cpus-per-task", 0) * tasks or get("cpus-per-gpu", 0) * gpus or tasks)
        return cpus, gpus, get("mem") or get("mem-per-cpu", 0) * cpus or get("mem-per-gpu", 0) * gpus

    @property
    def tasks_per_node(self) -> int:
        """The number of Slurm tasks (processes) that the script asks for on each node."""
        get = self.values.get
        return get("ntasks-per-node") or math.ceil(get("ntasks", 1) / get("nodes", 1))

    def default_srun_task_and_node_counts(self, gpus: int) -> tuple[int | None, int, int]:
        """Returns the default counts for `srun`: total tasks (None if not given), nodes, and tasks per node."""
        get = self.values.get
        return get("ntasks"), get("nodes", 1), get("ntasks-per-node") or get("ntasks-per-gpu", 0) * gpus or 1


def _parse_option_value(name: str, option: str, text: str) -> object:
    if not text:
        raise ValueError(f"{option} has no value")
    try:
        return _PARSER_BY_DIRECTIVE[name](text)
    except ValueError as error:
        raise ValueError(f"{option}: expected {error}, got {text!r}") from None


def _split_options(text: str) -> Iterator[tuple[str, str]]:
    """Yields each option of one `#SBATCH` line with its value, which is "" if it has none. Raises ValueError."""
    try:
        words = shlex.split(text.replace("\N{NO-BREAK SPACE}", " "), comments=True)
    except ValueError:
        raise ValueError("a quote is not closed, or the line ends with a backslash") from None
    words.reverse()  # so that `pop` takes the next word
    while words:
        word = words.pop()
        # Split `--time=30` or `-t30` into the option and its attached value.
        match = re.fullmatch(r"(--[A-Za-z][\w-]*(?==|$)|-[A-Za-z])=?(.*)", word)
        if match is None:
            raise ValueError(f"expected an option such as --time=30, got {word!r}")
        option, value = match.groups()
        # Without an attached value, the next word is the value, unless that word is another option.
        if not value and words and not re.match("--?[A-Za-z]", words[-1]):
            value = words.pop()
        yield option, value


def _long_option_name(option: str) -> str | None:
    """Returns the long name of an option, or None if shoal does not support it.

    Like sbatch, this accepts a unique prefix, such as `--depend`.
    """
    if not option.startswith("--"):
        return _LONG_NAME_BY_LETTER.get(option[1])
    name = option[2:].replace("_", "-")
    if name == "tasks-per-node":
        name = "ntasks-per-node"
    if name in _PARSER_BY_DIRECTIVE:
        return name
    if len(name) <= 2 or name == "node":
        return None
    completions = [directive for directive in _PARSER_BY_DIRECTIVE if directive.startswith(name)]
    return completions[0] if len(completions) == 1 else None


def _suggest_option_name(option: str) -> str | None:
    """Returns the supported option of which `option` is probably a typo, or None.

    Slurm would refuse a misspelled option, so it must not be ignored as harmless.
    """
    name = option.removeprefix("--")
    if name == "ntasks-per-core":  # a real Slurm option, which would pass for a typo of ntasks-per-node
        return None
    return closest_match(
        name, [each for each in _PARSER_BY_DIRECTIVE if abs(len(each) - len(name)) <= 1], _MIN_TYPO_SIMILARITY
    )


def convert_log_pattern(pattern: str, *, name: str, user: str, is_array: bool) -> str:
    """Converts a Slurm filename pattern, such as `%x-%j.out`, to the format of `--log`.

    As in Slurm, a backslash anywhere in the pattern turns off all replacements.
    """

    def escape_braces(text: str) -> str:
        return text.replace("{", "{{").replace("}", "}}")

    def convert_placeholder(match: re.Match[str]) -> str:
        """Converts one placeholder, such as `%4a`, to a format field such as `{task:04}`. Unknown letters stay."""
        width, letter = match.groups()
        padding = f":0{min(int(width), 9)}" if width.strip("0") else ""
        job, task, rank = (f"{{{field}{padding}}}" for field in ("job", "task", "rank"))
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
