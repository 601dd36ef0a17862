"""Finds the `srun` calls in a shell script that shoal's emulation cannot run. No I/O.

It matches lines against regular expressions, and does not parse shell syntax. So it tells a call that the script is
sure to reach, which `submit` refuses, from any other, which gets a warning.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from .shell import MASTER_ADDR_ADVICE, SEVERAL_TASKS_ADVICE
from .srun_options import UNKNOWN_OPTION_ADVICE, Treatment, Value, find_srun_option

# Matches `srun` after a path or a wrapper such as `timeout`. Those run a program, and cannot call a shell function.
_WRAPPED_SRUN = re.compile(
    r"(/(?:s?bin/time|(?=srun))|\b(?:timeout|nohup|env|exec|command(?! -[vV])|nice|stdbuf|setsid|xargs|parallel|taskset"
    r"|sh -c)\s)[^;&|]*?srun\s"
)
_SRUN = re.compile(r"(?<![\w.$-])srun(?=\s)")
# Matches the next word of a command, with any quoted text and substitutions in it.
_NEXT_WORD = re.compile(r"""\s+((?:\$\((?:[^()]|\([^()]*\))*\)|`[^`]*`|"[^"]*"|'[^']*'|\\.|[^\s;&|()`"'])++)""")
# Splits a word such as `--time=30` or `-t30` into the option and the rest. It matches no option made of a variable.
_OPTION = re.compile(r"(--\w[\w-]*(?==|$)|-[A-Za-z])(.*)")
_NODE_CHOICE_OPTIONS = ("--nodelist", "--relative", "--exclude", "--nodefile")
_VARIABLE = re.compile(r'"?\$\{?(\w+|[@*])(?:\[[@*]\])?\}?"?')
_JOB_TASKS_VARIABLE = re.compile(r"\$\{?SLURM_(?:NTASKS|NPROCS)\}?")

# Matches a line whose first command is `srun`, also behind assignments, `x=$(` or a wrapper.
_LEADING_SRUN = re.compile(
    r"""\s*(?:\w+="?(?:\$\(|`)\s*|(?:\w+=[^\s"'`(]*\s+)*)(?:time\s+)?"""
    r"""(?:(?:exec|timeout|nohup|env|nice|stdbuf|setsid|taskset|/\S*/time)\s[^;&|"'`(]*?|/\S*/)?srun\s"""
)
# Matches the assignment of a value that cannot be an option, and captures the variable's name.
_PROGRAM_ASSIGNMENT = re.compile(r"""\b(\w+)=["'(]?(?:[\w./~]|\$\{?\w+\}?/)""")
# A script that defines its own `srun` does not use shoal's.
_OWN_SRUN = re.compile(r"\b(?:function\s+|alias\s+|unset\s+-f\s+)srun\b|\bsrun\s*\(\)")
# The start and the end of code that may be skipped. A `for` loop does not count, because it is written to be run.
_BLOCK_EDGE = re.compile(r"(?:^|(?<=[\s;&|()]))(?:(if|case|while|until|for|\{)|fi|esac|done|\})(?=$|[\s;&|)])")
_HERE_DOCUMENT = re.compile(r"""(?<!<)<<-?\s*["'\\]?(\w+)""")
_QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
# Matches a command that can end the script with success.
_EARLY_END = re.compile(r"\b(?:exit|return)\b(?!\s+[1-9])|\bexec\s+(?![0-9]*[<>&])|\b(?:continue|break)\b")


class JobShape(NamedTuple):
    """The script's `--ntasks` (None if it has none), its nodes, the tasks and GPUs on each, and the job's copies."""

    tasks: int | None
    nodes: int
    tasks_per_node: int
    gpus: int
    copies: int


class _SrunCall(NamedTuple):
    """The values of a call's options by their long names, and the first word after them.

    `refusal` has the problem and the advice, if the call has an option that shoal refuses.
    """

    options: dict[str, str]
    command: str
    refusal: tuple[str, str] | None = None


def _read_srun_call(line: str) -> _SrunCall | None:
    """Reads the first `srun` of a line, as the job's shell function will. Returns None if there is none."""
    if (srun := _SRUN.search(line)) is None:
        return None
    words: deque[str] = deque()
    position = srun.end()
    while word := _NEXT_WORD.match(line, position):
        words.append(word[1])
        position = word.end()

    options: dict[str, str] = {}
    while words and (parts := _OPTION.fullmatch(words[0].strip("\"'"))):
        words.popleft()
        spelling, rest = parts.groups()
        option = find_srun_option(spelling)
        if option is None:
            return _SrunCall(options, "", (f"shoal has no srun {spelling}", UNKNOWN_OPTION_ADVICE))
        if option.treatment is Treatment.REFUSED:
            return _SrunCall(options, "", (f"shoal has no srun {option.name}", option.advice))
        if option.value is Value.REQUIRED and not rest and words:
            rest = words.popleft()
        elif option.value is Value.NONE and rest and spelling == option.letter:  # joined letters, as in `-lN2`
            words.appendleft(f"-{rest}")
        options[option.name] = rest.removeprefix("=").strip("\"'")
    return _SrunCall(options, words[0] if words else "")


def srun_problem(line: str, job: JobShape) -> tuple[str, str] | None:
    """Returns why the `srun` in a line will fail, and what to do instead; None if it is not known to fail."""
    if wrapped := _WRAPPED_SRUN.search(line):
        wrapper = "a path" if wrapped[1] == "/" else wrapped[1].strip()
        return f"srun is a function of the shell, and is not found behind {wrapper}", "leave srun out"
    if (call := _read_srun_call(line)) is None:
        return None
    if call.refusal:
        return call.refusal
    if _count_tasks(call.options, job) > job.copies:
        return "srun of several tasks would fail the job", SEVERAL_TASKS_ADVICE
    choices = [name for name in _NODE_CHOICE_OPTIONS if call.options.get(name)]
    if job.copies > 1 and choices and call.command.split("/")[-1] != "hostname":
        return f"each copy runs this script, so srun {choices[0]} cannot choose a node", MASTER_ADDR_ADVICE
    return None


def _may_get_more_options(line: str, program_variables: Collection[str]) -> bool:
    """Returns True if `srun` is followed by a variable that may expand to further options, such as `$SRUN_ARGS`."""
    call = _read_srun_call(line)
    variable = _VARIABLE.fullmatch(call.command) if call else None
    return variable is not None and variable[1] not in program_variables


def _count_tasks(options: Mapping[str, str], job: JobShape) -> int:
    """Returns how many tasks `srun` starts with these options, or 0 if that depends on a variable."""

    def number(name: str, default: int) -> int:
        if name not in options:
            return default
        if _JOB_TASKS_VARIABLE.fullmatch(options[name]):
            return job.tasks_per_node * job.copies
        least = options[name].partition("-")[0]
        return int(least) if re.fullmatch("[0-9]{1,9}", least) else 0

    tasks_per_node = number("--ntasks-per-node", number("--tasks-per-node", job.tasks_per_node))
    if "--ntasks-per-gpu" in options:
        tasks_per_node = number("--ntasks-per-gpu", 1) * max(1, job.gpus)
    return number("--ntasks", job.tasks or number("--nodes", job.nodes) * tasks_per_node)


def lines_sure_to_call_srun(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Yields those numbered lines of code that start with `srun`, and that a successful run of the script reaches."""
    open_blocks: list[str] = []
    here_document_end = unclosed_text = ""
    is_continued = False
    program_variables: set[str] = set()
    for number, line in lines:
        if here_document_end:
            here_document_end = "" if line.strip() == here_document_end else here_document_end
            continue
        if _OWN_SRUN.search(line):
            return
        is_reached = not (unclosed_text or is_continued) and set(open_blocks) <= {"for"}
        if is_reached and _LEADING_SRUN.match(line) and not _may_get_more_options(line, program_variables):
            yield number, line
        program_variables.update(_PROGRAM_ASSIGNMENT.findall(line))

        code = _QUOTED.sub(" ", unclosed_text + line)
        # A quote that stays open goes on in the next line.
        code, unclosed_text = re.split(r"""(?=["'])|$""", code, maxsplit=1)
        unclosed_text = unclosed_text[:1]
        if _EARLY_END.search(code):
            return
        for opening in _BLOCK_EDGE.findall(code):
            open_blocks = [*open_blocks, opening] if opening else open_blocks[:-1]
        if here_document := _HERE_DOCUMENT.search(line):
            here_document_end = here_document[1]
        is_continued = code.rstrip().endswith(("&&", "||", "("))
