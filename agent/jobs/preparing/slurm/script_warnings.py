"""Finds the uses of Slurm in a script that shoal cannot serve, so that `submit` warns before the job waits a night.

It reads lines with patterns, and is no parser of the shell. So it only ever warns.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator

from .shell import SEVERAL_TASKS_ADVICE, SRUN_SWITCHES, UNSUPPORTED_SRUN_OPTIONS

# Limits of the files that a script names and that are read: their number, and the bytes of each.
_FILES, _FILE_BYTES = 20, 1 << 18
# Limit of the characters that are read of a line. The patterns take quadratic time, and a longer line is data.
_LINE_CHARACTERS = 4096
_NAME = re.compile(r"\bSLURMD?_[A-Z0-9_]+")
# A use with a default, as in ${SLURM_NTASKS:-1}, works without the variable.
_USE = re.compile(r"\$\{?(SLURMD?_\w++)(?!:?[-=+])")
# A variable that Python or Perl reads. With a default, as in `environ.get`, the program goes wrong without a word.
_READ = re.compile(
    r"""(?:environ\[|ENV\{|environ\.get\(|getenv\(|(?=\\?["']\w+\\?["'] (?:not )?in (?:os\.)?environ))"""
    r"""\s*\\?["']?(SLURMD?_\w+)"""
)
_ASSIGNED = re.compile(r"\b(SLURMD?_\w+)=")
_EXPORT = re.compile(r"\bexport\s[^;&|\n]*")
_SRUN = re.compile(r"(?<![\w.$-])srun(?=[\s\"'])")
# These run a program, and know no function of the shell.
_BEHIND = re.compile(
    r"(/(?:s?bin/time|(?=srun))|\b(?:timeout|nohup|env|exec|command(?! -[vV])|nice|stdbuf|setsid|xargs|parallel|taskset"
    r"|sh -c)\s)[^;&|]*?srun\s"
)
_OTHER_SHELL = re.compile(r"\b(?:sh|dash|zsh|ksh)\s+-\w*c\s+'[^']*")
# The options of srun, up to its command: switches, options that include their value, and those that it follows.
_SWITCH = SRUN_SWITCHES.replace("*", r"\S*")
_OPTIONS = re.compile(rf"(?<![\w.$-])srun(?=\s)((?:\s+(?:(?:{_SWITCH})(?!\S)|--\S+=\S*|-\w\S+|-\S+\s+\S+))*+)")
_TASKS = re.compile(r"\s(?:-n\s*|--ntasks[=\s])([0-9]{1,9})\b")
_REFUSED = re.compile(rf"\s({UNSUPPORTED_SRUN_OPTIONS})(?![\w-])")
_ON_NODE = re.compile(r"\s(-w|--nodelist|-r|--relative)")
# The rest of a command, up to an `&` that is no part of `&&` or of a redirection.
_IN_BACKGROUND = re.compile(r"""(?:"[^"]*"|'[^']*'|&&|[<>|]&|&>|;\s*[})]|[^;&"'])*+&""")
# This machine's name as the value of a variable or flag. In a message, each copy's own name is what is meant.
_OWN_HOST = re.compile(r"(?:\$\(|`)\s*(?:/\S*/)?hostname\b")
_MESSAGE = re.compile(r"\b(?:echo|printf)\s[^;&|]*")
_FIRST_NODE = "with --distributed, $MASTER_ADDR is the address of the first"
_INSTEAD = {
    "sbatch": "use shoal submit",
    "scancel": "use shoal cancel",
    "scontrol requeue": "to run again, submit with --retries",
    **dict.fromkeys(("scontrol", "squeue", "sacct", "sstat", "seff"), "remove it, or use shoal jobs"),
    "sinfo": "use shoal members",
}
_COMMAND = re.compile(
    rf"""(?:^|[;&|(`]|\b(?:then|do|else)\s|\btrap\s+['"])\s*({"|".join(_INSTEAD)})(?! show hostname)(?:\s|$)"""
)
_FILE = re.compile(r"(?:(?<![\w.])(\.|source|bash|sh)\s+(?:-\w+\s+)?)?(?<![\w.~/-])([\w.~/-]+\.(?:py|sh|bash|pl))\b")
_FOLDER = re.compile(r""""?\$\{?(HOME|PWD|SLURM_SUBMIT_DIR)\}?"?(?=/)""")
# A comment after a command. One with a quote may be the rest of a string.
_COMMENT = re.compile(r"""\s#[^"'#]*$""")


def _code_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yields the lines that are no comments with their numbers. A line that ends in a backslash includes the next."""
    number = 1
    for line in re.split(r"(?<!\\)\n", text):
        if not line.lstrip().startswith("#"):
            yield number, _COMMENT.sub("", line.replace("\\\n", " ")[:_LINE_CHARACTERS])
        number += line.count("\n") + 1


def shell_script_warnings(
    text: str, exported: Collection[str], shell_only: Collection[str], directory: str | None, *, steps: tuple[int, int]
) -> dict[str, int]:
    """Returns warnings, each with its first line.

    `shell_only`: the variables that only the shell has. `directory`: where the files that the script names are read;
    None reads none. `steps`: the tasks that `srun` starts by default, and the copies of the job.
    """
    found: dict[str, int] = {}
    exported = {*exported, *_NAME.findall(" ".join(_EXPORT.findall(text)).replace("$SLURM", "").replace("{SLURM", ""))}
    known, files = {*exported, *shell_only, *_ASSIGNED.findall(text)}, set[str]()
    code = "\n".join(line for _, line in _code_lines(text))
    is_only_step = len(_SRUN.findall(code)) == 1 and not re.search(r"(?m)(?:^|;)[ \t]*do\s", code)
    for number, line in _code_lines(text):
        warnings = [f"{name} will be empty" for name in _USE.findall(line) if name not in known]
        warnings += (
            f"only this script and bash see {name}; for other programs, add: export {name}"
            for name in (*_READ.findall(line), *_USE.findall(" ".join(_OTHER_SHELL.findall(line))))
            if name in shell_only and name not in exported
        )
        warnings += (f"{name} will not be set" for name in _READ.findall(line) if name not in known)
        if steps[1] > 1 and _OWN_HOST.search(_MESSAGE.sub("", line)):
            warnings.append(f"each copy runs this script, so $(hostname) differs between them; {_FIRST_NODE}")
        warnings += (f"shoal has no {name}; {_INSTEAD[name]}" for name in _COMMAND.findall(line))
        warnings += _srun_warnings(line, *steps, is_only_step=is_only_step)
        for runner, path in _FILE.findall(_FOLDER.sub(lambda folder: "~" if folder[1] == "HOME" else ".", line)):
            if directory is None or path in files or len(files) == _FILES:
                continue
            files.add(path)
            named = _read_text_or_empty(os.path.join(directory, os.path.expanduser(path)))
            if runner == "sh" or not (runner or "bash" in named.partition("\n")[0]):
                inner = program_warnings(named, exported, shell_only)
            else:
                inner = shell_script_warnings(named, exported, known, None, steps=steps)
            warnings += (f"{path}: {warning}" for warning in inner)
        for warning in warnings:
            found.setdefault(warning, number)
    return found


def _srun_warnings(line: str, tasks: int, copies: int, *, is_only_step: bool) -> list[str]:
    if behind := _BEHIND.search(line):
        what = "a path" if behind[1] == "/" else behind[1].strip()
        return [f"srun is a function of the shell, and is not found behind {what}; leave srun out"]
    if not (options := _OPTIONS.search(line)):
        return []
    if refused := _REFUSED.search(options[1]):
        return [f"shoal has no srun {refused[1]}, so it will fail the job"]
    if (int(given[1]) if (given := _TASKS.search(options[1])) else tasks) > copies:
        return [f"srun of several tasks will fail the job; {SEVERAL_TASKS_ADVICE}"]
    if copies > 1 and (chosen := _ON_NODE.search(options[1])):
        return [f"srun {chosen[1]} is ignored, and each copy runs this step on its own node; {_FIRST_NODE}"]
    if not _IN_BACKGROUND.match(line, options.end()):
        return []
    if re.search(r"\s(--gres|--gpus|-G)", options[1]):
        return ["each srun sees all GPUs of the job; for one GPU each, submit an --array"]
    if is_only_step:  # as in `srun train & wait`, which lets the shell take signals
        return []
    return ["each srun in the background starts at once, free CPUs or not; submit an --array with --max-running"]


def program_warnings(text: str, exported: Collection[str], shell_only: Collection[str] = ()) -> dict[str, int]:
    """Returns the warnings for a script that gets only the exported variables.

    `shell_only`: those that its caller has.
    """
    found: dict[str, int] = {}
    for number, line in _code_lines(text):
        for name in (*_USE.findall(line), *_READ.findall(line)):
            if name not in exported:
                advice = f"; in the job's script, add: export {name}" if name in shell_only else ""
                found.setdefault(f"{name} will not be set{advice}", number)
        if _SRUN.search(line):
            found.setdefault("srun will not be found; only a shell script with #SBATCH lines has it", number)
    return found


def _read_text_or_empty(path: str) -> str:
    try:
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return file.read(_FILE_BYTES).decode(errors="replace")
    except OSError:
        pass
    return ""
