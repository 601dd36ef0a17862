"""Finds the Slurm features in a script that shoal cannot emulate, so that `submit` warns before the job is queued.

It matches lines against regular expressions, and does not parse shell syntax. It can be wrong, so it only warns,
except of an `srun` that is sure to fail.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping

from .shell import MASTER_ADDR_ADVICE
from .steps import JobShape, lines_sure_to_call_srun, srun_problem

# Of the files that a script refers to, at most this many are checked, and at most this many bytes of each.
_MAX_FILES, _MAX_FILE_BYTES = 20, 1 << 18
# Maximum number of characters checked in a line. The patterns take quadratic time, and a longer line is data, not code.
_MAX_LINE_CHARACTERS = 4096
_SLURM_VARIABLE_NAME = re.compile(r"\bSLURMD?_[A-Z0-9_]+")
# Matches a shell's use of a Slurm variable, except with a default: ${SLURM_NTASKS:-1} works without the variable.
_SHELL_VARIABLE_USE = re.compile(r"\$\{?(SLURMD?_\w++)(?!:?[-=+])")
# Matches Python or Perl code that reads a Slurm variable. Reads with a default, such as `environ.get`, count too,
# because the program would silently do the wrong thing.
_PROGRAM_VARIABLE_READ = re.compile(
    r"""(?:environ\[|ENV\{|environ\.get\(|getenv\(|(?=\\?["']\w+\\?["'] (?:not )?in (?:os\.)?environ))"""
    r"""\s*\\?["']?(SLURMD?_\w+)"""
)
_VARIABLE_ASSIGNMENT = re.compile(r"\b(SLURMD?_\w+)=")
_EXPORT_COMMAND = re.compile(r"\bexport\s[^;&|\n]*")
_SRUN_CALL = re.compile(r"(?<![\w.$-])srun(?=[\s\"'])")
_NON_BASH_COMMAND = re.compile(r"\b(?:sh|dash|zsh|ksh)\s+-\w*c\s+'[^']*")
# Matches `$(hostname)`, which gives a different name on each node of a job.
_HOSTNAME_SUBSTITUTION = re.compile(r"(?:\$\(|`)\s*(?:/\S*/)?hostname\b")
# Matches `echo` and `printf` commands. `$(hostname)` is harmless in them, because it is only printed.
_PRINT_COMMAND = re.compile(r"\b(?:echo|printf)\s[^;&|]*")
# Slurm commands that shoal lacks, each with the advice that its warning gives.
_COMMAND_ADVICE = {
    "sbatch": "use shoal submit",
    "scancel": "use shoal cancel",
    "scontrol requeue": "to run again, submit with --retries",
    **dict.fromkeys(("scontrol", "squeue", "sacct", "sstat", "seff"), "remove it, or use shoal jobs"),
    "sinfo": "use shoal members",
}
_COMMAND_START = r"""(?:^|[;&|(`]|\b(?:then|do|else)\s|\btrap\s+['"])\s*"""
_SLURM_COMMAND = re.compile(rf"{_COMMAND_START}({'|'.join(_COMMAND_ADVICE)})(?! show hostname)(?:\s|$)")
# Matches a call of Environment Modules or Lmod, whose short form is `ml`.
_MODULE_COMMAND = re.compile(rf"{_COMMAND_START}(module|ml)\s+[\w$\"'+-]")
# Matches a line that defines the command, sources a file that does, or tests whether it exists.
_MODULE_SETUP = re.compile(
    r"\b(?:module\s*\(\)|(?:function|type|command\s+-v)\s+(?:-\w\s+)?module\b)"
    rf"|{_COMMAND_START}(?:\.|source)\s+\S*(?i:modules|lmod)"
)
# Both systems set one of these variables in the shells that have the command.
_MODULE_VARIABLES = (b"MODULESHOME", b"LMOD_CMD", b"BASH_FUNC_module%%")
# Matches the path of a shell, Python or Perl script. The first group is the `source`, `.`, `bash` or `sh` before it.
_SCRIPT_PATH = re.compile(
    r"(?:(?<![\w.])(\.|source|bash|sh)\s+(?:-\w+\s+)?)?(?<![\w.~/-])([\w.~/-]+\.(?:py|sh|bash|pl))\b"
)
_DIRECTORY_VARIABLE = re.compile(r""""?\$\{?(HOME|PWD|SLURM_SUBMIT_DIR)\}?"?(?=/)""")
# Matches a comment at the end of a line. Text with a quote is not matched, because its `#` may be inside a string.
_TRAILING_COMMENT = re.compile(r"""\s#[^"'#]*$""")


def _code_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and text of each line, without comments. Lines continued by a backslash are joined."""
    number = 1
    for line in re.split(r"(?<!\\)\n", text):
        if not line.lstrip().startswith("#"):
            yield number, _TRAILING_COMMENT.sub("", line.replace("\\\n", " ")[:_MAX_LINE_CHARACTERS])
        number += line.count("\n") + 1


def slurm_usage_warnings_for_shell_script(
    text: str, exported: Collection[str], shell_only: Collection[str], directory: str | None, job: JobShape
) -> dict[str, int]:
    """Returns warnings about the Slurm features in a shell script that shoal lacks, each with its first line number.

    shoal exports the Slurm variables in `exported`, and sets those in `shell_only` without exporting them. Other
    scripts that the script refers to are read from `directory` and checked too, unless that is None.
    """
    exported = {*exported, *_slurm_variables_exported_by_script(text)}
    defined = {*exported, *shell_only, *_VARIABLE_ASSIGNMENT.findall(text)}

    first_line_by_warning: dict[str, int] = {}
    checked_paths: set[str] = set()
    for line_number, line in _code_lines(text):
        warnings = _missing_slurm_variable_warnings(line, defined, exported, shell_only)
        if job.copies > 1 and _HOSTNAME_SUBSTITUTION.search(_PRINT_COMMAND.sub("", line)):
            warnings.append(f"each copy runs this script, so $(hostname) differs between them; {MASTER_ADDR_ADVICE}")
        warnings += (f"shoal has no {name}; {_COMMAND_ADVICE[name]}" for name in _SLURM_COMMAND.findall(line))
        if problem := srun_problem(line, job):
            warnings.append("; ".join(problem))

        # Check the scripts that this line refers to. Only bash and sourced scripts get the Slurm emulation.
        for shell_command, path in _referenced_scripts(line):
            if directory is None or path in checked_paths or len(checked_paths) == _MAX_FILES:
                continue
            checked_paths.add(path)
            inner_text = _read_text_or_empty(os.path.join(directory, os.path.expanduser(path)))
            has_bash_shebang = "bash" in inner_text.partition("\n")[0]
            if shell_command in (".", "source", "bash") or (not shell_command and has_bash_shebang):
                inner_warnings = slurm_usage_warnings_for_shell_script(inner_text, exported, defined, None, job)
            else:
                inner_warnings = slurm_usage_warnings_for_program(inner_text, exported, shell_only)
            warnings += (f"{path}: {warning}" for warning in inner_warnings)
        for warning in warnings:
            first_line_by_warning.setdefault(warning, line_number)
    return first_line_by_warning


def missing_module_warnings(text: str, variables: Mapping[bytes, bytes]) -> dict[str, int]:
    """Returns a warning with its line number if a script calls `module`, which a job with these variables lacks."""
    if any(name in variables for name in _MODULE_VARIABLES):
        return {}
    for line_number, line in _code_lines(text):
        if _MODULE_SETUP.search(line):
            break
        if call := _MODULE_COMMAND.search(line):
            advice = "install Lmod on the nodes, or activate the software in another way"
            return {f"the job's environment has no command {call[1]}; {advice}": line_number}
    return {}


def _slurm_variables_exported_by_script(text: str) -> list[str]:
    """Returns the Slurm variables that the script's `export` commands export, but not those that they only read."""
    exports = " ".join(_EXPORT_COMMAND.findall(text))
    return _SLURM_VARIABLE_NAME.findall(exports.replace("$SLURM", "").replace("{SLURM", ""))


def _missing_slurm_variable_warnings(
    line: str, defined: Collection[str], exported: Collection[str], shell_only: Collection[str]
) -> list[str]:
    """Returns warnings for Slurm variables in a line that are undefined, or not exported to their reader."""
    read_by_programs = _PROGRAM_VARIABLE_READ.findall(line)
    used_by_other_shells = _SHELL_VARIABLE_USE.findall(" ".join(_NON_BASH_COMMAND.findall(line)))
    warnings = [f"{name} will be empty" for name in _SHELL_VARIABLE_USE.findall(line) if name not in defined]
    warnings += (
        f"only this script and bash see {name}; for other programs, add: export {name}"
        for name in (*read_by_programs, *used_by_other_shells)
        if name in shell_only and name not in exported
    )
    warnings += (f"{name} will not be set" for name in read_by_programs if name not in defined)
    return warnings


def _referenced_scripts(line: str) -> list[tuple[str, str]]:
    """Returns a pair for each script in a line: the `.`, `source`, `bash` or `sh` before it (or ""), and its path."""
    expanded = _DIRECTORY_VARIABLE.sub(lambda variable: "~" if variable[1] == "HOME" else ".", line)
    return _SCRIPT_PATH.findall(expanded)


def first_failing_srun(text: str, job: JobShape) -> tuple[int, str, str] | None:
    """Returns the line number, problem and advice of the first `srun` that is sure to run and to fail, or None."""
    for line_number, line in lines_sure_to_call_srun(_code_lines(text)):
        if problem := srun_problem(line, job):
            return line_number, *problem
    return None


def slurm_usage_warnings_for_program(
    text: str, exported: Collection[str], shell_only: Collection[str] = ()
) -> dict[str, int]:
    """Returns warnings for a program that uses `srun` or an unexported Slurm variable, each with its first line number.

    `shell_only` names the variables that the calling shell script has, and could export.
    """
    found: dict[str, int] = {}
    for number, line in _code_lines(text):
        for name in (*_SHELL_VARIABLE_USE.findall(line), *_PROGRAM_VARIABLE_READ.findall(line)):
            if name not in exported:
                advice = f"; in the job's script, add: export {name}" if name in shell_only else ""
                found.setdefault(f"{name} will not be set{advice}", number)
        if _SRUN_CALL.search(line):
            found.setdefault("srun will not be found; only a shell script with #SBATCH lines has it", number)
    return found


def _read_text_or_empty(path: str) -> str:
    try:
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return file.read(_MAX_FILE_BYTES).decode(errors="replace")
    except OSError:
        pass
    return ""
