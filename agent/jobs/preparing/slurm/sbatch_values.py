"""Parses the values of the `#SBATCH` directives that shoal obeys, as sbatch(1) defines them. No I/O.

The parsers raise ValueError with a description of the expected form, which becomes part of the error message.
"""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Callable
from typing import NamedTuple

from ...queue.batch import parse_job_id, split_array_ranges_and_limit
from .constraint import parse_constraint

_TIME_PATTERN = re.compile(r"(?:([0-9]{1,6})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})")
_SIZE_PATTERN = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)(?:([KMGT])(?:I?B)?)?", re.IGNORECASE)
_MEBIBYTES_BY_UNIT = {"K": 1 / 1024, "M": 1, "G": 1 << 10, "T": 1 << 20}
_MAX_TIME_LIMIT_DAYS = 366
_SIGNAL_PATTERN = re.compile(r"(?:([RB]{1,2}):)?(?:SIG)?(\w{1,12})(?:@([0-9]{1,5}))?", re.IGNORECASE)
# Seconds before the time limit at which `--signal` is sent, if the directive gives no time.
_DEFAULT_SIGNAL_LEAD_SECONDS = 60
_HOST_PATTERN = re.compile(r"(?:[^\s,\[\]]++|\[[0-9,-]++\])++")
_ONE_THREAD_HINTS = ("nomultithread", "compute_bound", "memory_bound")
# The generic resources that stand for a part of a GPU.
GPU_SHARE_RESOURCES = ("shard", "mps")
_MAX_HOSTS = 10_000
_MAX_HOST_CHARACTERS = 255


class GpuRequest(NamedTuple):
    """The GPUs that a directive asks for. `other_resources` holds the entries of `--gres` that are not GPUs."""

    number: int
    types: list[str]
    other_resources: list[str]


class Exports(NamedTuple):
    """The value of `--export`. `inherited` names the submitter's variables that the job gets; None stands for all."""

    inherited: list[str] | None
    assigned: dict[str, str]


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


def parse_time_limit(text: str) -> int | None:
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
            if len(prefixes[0]) > _MAX_HOST_CHARACTERS:
                raise ValueError(f"names of at most {_MAX_HOST_CHARACTERS} characters")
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


def _parse_exports(text: str) -> Exports:
    parts = text.split(",")
    names = [part for part in parts if "=" not in part]
    assigned = dict(part.split("=", 1) for part in parts if "=" in part[1:])
    return Exports(None if "ALL" in map(str.upper, names) else names, assigned)


def _parse_open_mode(text: str) -> str:
    """Returns `append` or `truncate`. Like sbatch, it accepts an abbreviation."""
    for mode in ("append", "truncate"):
        if mode.startswith(text.lower()):
            return mode
    raise ValueError("append or truncate")


def _parse_hint(text: str) -> bool:
    """Returns True if the hint asks for one thread on each core."""
    hints = set(text.lower().split(","))
    if not hints <= {"multithread", *_ONE_THREAD_HINTS}:
        raise ValueError(f"{', '.join(_ONE_THREAD_HINTS)} or multithread")
    return "multithread" not in hints


def _parse_log_file(text: str) -> str:
    return "/dev/null" if text.lower() == "none" else text


def _parse_dependency(text: str) -> dict[str, list[str]]:
    needed: dict[str, list[str]] = {"afterok": [], "afterany": []}
    for part in text.split(","):
        kind, *ids = (f"afterany:{part}" if part[:1].isdigit() else part).split(":")
        if kind.lower() not in needed or not ids or "?" in part:
            raise ValueError("afterok:JOB or afterany:JOB, the kinds that shoal has")
        needed[kind.lower()] += (str(parse_job_id(each)) for each in ids)
    return needed


def _parse_gpus(text: str) -> GpuRequest:
    """Parses `[type:]count,...`."""
    entries = [entry.rpartition(":") for entry in text.split(",")]
    count = sum(_parse_count(number) for _, _, number in entries)
    return GpuRequest(count, [kind for kind, _, _ in entries if kind], [])


def split_resource(entry: str) -> tuple[str, list[str]]:
    """Splits an entry such as `gres/gpu:a100=2` or `matlab@db:2` into the resource's name and its further fields."""
    name, *fields = re.split("[:=@]", re.sub("^(?:gres[/:]|license/)", "", entry))
    return name, fields


def _parse_generic_resources(text: str) -> GpuRequest:
    """Parses `name[:type][:count],...`."""
    gpu_count = 0
    gpu_types: list[str] = []
    other_resources: list[str] = []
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
        elif name.lower() != "none":
            other_resources.append(entry)
            if name.lower() in GPU_SHARE_RESOURCES:
                gpu_types += fields[:-1]
    return GpuRequest(gpu_count, gpu_types, other_resources)


PARSER_BY_DIRECTIVE: dict[str, Callable[[str], object]] = {
    **dict.fromkeys(
        ("cpus-per-task", "cpus-per-gpu", "ntasks", "ntasks-per-node", "ntasks-per-gpu", "mincpus"),
        _parse_positive_count,
    ),
    **dict.fromkeys(("threads-per-core", "ntasks-per-core"), _parse_positive_count),
    "hint": _parse_hint,
    "exclusive": lambda _: True,  # even with `=user`, which lets only the same user's jobs share the node
    "constraint": lambda text: parse_constraint(text) if text else None,
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), parse_mebibytes),
    **dict.fromkeys(("gpus", "gpus-per-node", "gpus-per-task"), _parse_gpus),
    **dict.fromkeys(("job-name", "chdir"), str),
    **dict.fromkeys(("output", "error"), _parse_log_file),
    "open-mode": _parse_open_mode,
    "nodes": lambda text: _parse_positive_count(text.partition("-")[0]),
    "gres": _parse_generic_resources,
    "time": parse_time_limit,
    "array": split_array_ranges_and_limit,
    "signal": _parse_signal_directive,
    "export": _parse_exports,
    **dict.fromkeys(("nodelist", "exclude"), _parse_hostlist),
    "dependency": _parse_dependency,
}
