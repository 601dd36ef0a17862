"""Finds the uses of Slurm in a script that shoal cannot serve, so that `submit` warns before the job waits a night.

It reads lines with patterns, and is no parser of the shell. So it only ever warns.
"""

from __future__ import annotations

import os
import re

from .slurm_shell import SEVERAL_TASKS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

# ruff: noqa: PTH113, PTH118, PTH123 - pathlib is slow to import

# Limits of the files that a script names and that are read: their number, and the bytes of each.
_FILES, _FILE_BYTES = 20, 1 << 18
_NAME = re.compile(r"\bSLURMD?_[A-Z0-9_]+")
# A use with a default, as in ${SLURM_NTASKS:-1}, works without the variable.
_USE = re.compile(r"\$\{?(SLURMD?_\w++)(?!:?[-=+])")
# A variable that Python or Perl reads, and without which it fails or goes wrong. `environ.get` has a default.
_READ = re.compile(r"""(?:environ\[|ENV\{)\\?["']?(SLURMD?_\w+)""")
_ASSIGNED = re.compile(r"\b(SLURMD?_\w+)=")
_EXPORT = re.compile(r"\bexport\s[^;&|\n]*")
_SRUN = re.compile(r"(?<![\w.$-])srun(?=[\s\"'])")
# These run a program, and know no function of the shell.
_BEHIND = re.compile(
    r"(/(?:s?bin/time|(?=srun))|\b(?:timeout|nohup|env|exec|command|nice|stdbuf|setsid|xargs|parallel|taskset|sh -c)\s)"
    r"[^;&|]*?srun\s"
)
_OTHER_SHELL = re.compile(r"\b(?:sh|dash|zsh|ksh)\s+-\w*c\s+'[^']*")
_ONE_TASK = re.compile(r"\s(?:-n\s*|--ntasks[=\s])1\b")
_COMMAND = re.compile(r"(?:^|[;&|(`'\"]|\b(?:then|do|else)\s)\s*(sbatch|scancel|scontrol(?! show hostname))\s")
_INSTEAD = {
    "sbatch": "use shoal submit",
    "scancel": "use shoal cancel",
    "scontrol": "to run again, submit with --retries",
}
_FILE = re.compile(r"(?:(\.|source|bash)\s+)?([\w./-]+\.(?:py|sh|bash|pl))\b")


def _code(text: str) -> Iterator[tuple[int, str]]:
    """Yields the lines that are no comments with their numbers. A line that ends in a backslash includes the next."""
    number = 1
    for line in re.split(r"(?<!\\)\n", text):
        if not line.lstrip().startswith("#"):
            yield number, line.replace("\\\n", " ")
        number += line.count("\n") + 1


def of_shell(
    text: str, exported: Collection[str], own: Collection[str], directory: str, *, has_several_tasks: bool
) -> dict[str, int]:
    """Returns warnings, each with its first line. `own`: the variables that only the shell has."""
    found: dict[str, int] = {}
    exported = {*exported, *_NAME.findall(" ".join(_EXPORT.findall(text)).replace("$SLURM", "").replace("{SLURM", ""))}
    known, files = {*exported, *own, *_ASSIGNED.findall(text)}, set[str]()
    for number, line in _code(text):
        warnings = [f"{name} will be empty" for name in _USE.findall(line) if name not in known]
        warnings += (
            f"only this script and bash see {name}; for other programs, add: export {name}"
            for name in (*_READ.findall(line), *_USE.findall(" ".join(_OTHER_SHELL.findall(line))))
            if name in own and name not in exported
        )
        warnings += (f"shoal has no {name}; {_INSTEAD[name]}" for name in _COMMAND.findall(line))
        if behind := _BEHIND.search(line):
            what = "a path" if behind[1] == "/" else behind[1].strip()
            warnings.append(f"srun is a function of the shell, and is not found behind {what}; leave srun out")
        elif _SRUN.search(line) and has_several_tasks and not _ONE_TASK.search(line):
            warnings.append(f"srun of several tasks will fail the job; {SEVERAL_TASKS}")
        elif _SRUN.search(line) and line.rstrip().endswith("&") and re.search(r"\s(--gres|--gpus|-G)", line):
            warnings.append("each srun sees all GPUs of the job; for one GPU each, submit an --array")
        for runner, path in _FILE.findall(line):
            if path not in files and len(files) < _FILES:
                files.add(path)
                named = _text(os.path.join(directory, path))
                if not runner and "bash" not in named.partition("\n")[0]:
                    warnings += (f"{path}: {warning}" for warning in of_program(named, exported, own))
        for warning in warnings:
            found.setdefault(warning, number)
    return found


def of_program(text: str, exported: Collection[str], own: Collection[str] = ()) -> dict[str, int]:
    """Returns the warnings for a script that gets only the exported variables. `own`: those that its caller has."""
    found: dict[str, int] = {}
    for number, line in _code(text):
        for name in (*_USE.findall(line), *_READ.findall(line)):
            if name not in exported:
                advice = f"; in the job's script, add: export {name}" if name in own else ""
                found.setdefault(f"{name} will not be set{advice}", number)
        if _SRUN.search(line):
            found.setdefault("srun will not be found; only a shell script with #SBATCH lines has it", number)
    return found


def _text(path: str) -> str:
    try:
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return file.read(_FILE_BYTES).decode(errors="replace")
    except OSError:
        pass
    return ""
