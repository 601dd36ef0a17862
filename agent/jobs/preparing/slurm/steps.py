"""Finds the `srun` calls in a shell script that shoal's emulation cannot run. No I/O.

It matches lines against regular expressions, and does not parse shell syntax. So it tells a call that the script is
sure to reach, which `submit` refuses, from any other, which gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from .shell import MASTER_ADDR_ADVICE, SEVERAL_TASKS_ADVICE, SRUN_SWITCHES, UNSUPPORTED_SRUN_OPTIONS

# Matches `srun` after a path or a wrapper such as `timeout`. Those run a program, and cannot call a shell function.
_WRAPPED_SRUN = re.compile(
    r"(/(?:s?bin/time|(?=srun))|\b(?:timeout|nohup|env|exec|command(?! -[vV])|nice|stdbuf|setsid|xargs|parallel|taskset"
    r"|sh -c)\s)[^;&|]*?srun\s"
)
# The regular expression for srun's options that take no value.
_SWITCH = SRUN_SWITCHES.replace("*", r"\S*")
# Matches `srun`, and captures all its options with their values, and then its command.
_SRUN_CALL = re.compile(
    rf"(?<![\w.$-])srun(?=\s)((?:\s+(?:(?:{_SWITCH})(?!\S)|--\S+=\S*|-\w\S+|-\S+\s+\S+))*+)\s*([^\s;&|)`]*)"
)
_UNSUPPORTED_OPTION = re.compile(rf"\s({UNSUPPORTED_SRUN_OPTIONS})(?![\w-])")
_NODE_CHOICE_OPTION = re.compile(r"\s(-w|--nodelist|-r|--relative)")
_TASKS_OPTION = re.compile(r"\s(?:-n\s*|--ntasks[=\s]+)(\S+)")
_NODES_OPTION = re.compile(r"\s(?:-N\s*|--nodes[=\s]+)([^\s-]+)")
_TASKS_PER_NODE_OPTION = re.compile(r"\s(?:--ntasks-per-n\w*|--task[\w-]*(?<!log))[=\s]+(\S+)")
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
    """The script's `--ntasks` (None if it has none), its nodes and tasks on each, and the job's number of copies."""

    tasks: int | None
    nodes: int
    tasks_per_node: int
    copies: int


def srun_problem(line: str, job: JobShape) -> tuple[str, str] | None:
    """Returns why the `srun` in a line will fail, and what to do instead; None if it is not known to fail."""
    if wrapped := _WRAPPED_SRUN.search(line):
        wrapper = "a path" if wrapped[1] == "/" else wrapped[1].strip()
        return f"srun is a function of the shell, and is not found behind {wrapper}", "leave srun out"
    if (call := _SRUN_CALL.search(line)) is None:
        return None
    options, command = call.groups()
    if unsupported := _UNSUPPORTED_OPTION.search(options):
        return f"shoal has no srun {unsupported[1]}", "start the program or container in the script"
    if _count_tasks(options, job) > job.copies:
        return "srun of several tasks would fail the job", SEVERAL_TASKS_ADVICE
    if job.copies > 1 and (choice := _NODE_CHOICE_OPTION.search(options)) and command.split("/")[-1] != "hostname":
        return f"each copy runs this script, so srun {choice[1]} cannot choose a node", MASTER_ADDR_ADVICE
    return None


def _may_get_more_options(line: str, program_variables: Collection[str]) -> bool:
    """Returns True if `srun` is followed by a variable that may expand to further options, such as `$SRUN_ARGS`."""
    call = _SRUN_CALL.search(line)
    variable = call and re.fullmatch(r'"?\$\{?(\w+|[@*])(?:\[[@*]\])?\}?"?', call[2])
    return bool(variable) and variable[1] not in program_variables


def _count_tasks(options: str, job: JobShape) -> int:
    """Returns how many tasks `srun` starts with these options, or 0 if that depends on a variable."""

    def number(option: re.Pattern[str], default: int) -> int:
        if not (given := option.findall(options)):
            return default
        text = given[-1].strip("\"'")
        if _JOB_TASKS_VARIABLE.fullmatch(text):
            return job.tasks_per_node * job.copies
        return int(text) if re.fullmatch("[0-9]{1,9}", text) else 0

    by_nodes = number(_NODES_OPTION, job.nodes) * number(_TASKS_PER_NODE_OPTION, job.tasks_per_node)
    return number(_TASKS_OPTION, job.tasks or by_nodes)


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
