"""`shoal submit job.sh`: a script that is copied into the queue, and whose `#SBATCH` lines fill in the options."""

from __future__ import annotations

import argparse
import os

from ....errors import UsageError
from ....jobs.job import as_bytes
from ....jobs.queue.batch import Batch
from ...parser import whole
from .sbatch import DIRECTIVE, Directives, log_pattern

# ruff: noqa: PTH111, PTH118, PTH119, PTH123 - pathlib is slow to import

# Limit of a script. It is stored with the job, and sent with each task.
_SCRIPT_BYTES = 1 << 20
_TASK_VARIABLE = b"SLURM_ARRAY_TASK_ID"


class JobScript:
    """The text of a script, with LF as its line end. Raises UsageError."""

    def __init__(self, path: str, text: str) -> None:
        first = text.lstrip().partition("\n")[0]
        if not first.startswith("#!") or not first[2:].strip():
            raise UsageError(f"line 1 of {path}: expected the program that runs the script, such as #!/bin/bash")
        self._path, self._text, self._directives = path, text, Directives(text, path)
        # As in Linux, all that follows the program is one argument.
        self._interpreter = first[2:].strip().split(None, 1)

    @property
    def warnings(self) -> list[str]:
        return self._directives.warnings

    def fill_in(self, options: argparse.Namespace) -> None:
        """Sets the options that no flag has set, and makes the interpreter the command."""
        values = self._directives.values
        cpus, gpus, memory = self._directives.demand(whole(options.cpus or ""), whole(options.gpus or ""))
        array, max_running = values.get("array", (None, None))
        given: dict[str, object] = {
            "cpus": str(cpus),
            "gpus": gpus and str(gpus),
            "memory": memory and f"{memory}MiB",
            "time": values.get("time"),
            "name": values.get("job-name"),
            "array": options.each_line is None and array,
            "max_running": max_running,
        }
        _set_defaults(options, given)
        about = {"name": options.name or os.path.basename(self._path), "user": _user()}
        is_array = options.array is not None or options.each_line is not None
        for name, option in (("output", "log"), ("error", "error_log")):
            _set_defaults(options, {option: log_pattern(values.get(name, ""), **about, is_array=is_array)})
        options.command = [*self._interpreter, *options.command]

    def completed(self, batch: Batch, options: argparse.Namespace) -> Batch:
        """Returns the job of the filled-in options with the copy of the script, its variables and dependencies."""
        values, spec = self._directives.values, batch.spec
        # Those of a surrounding allocation would make Lightning and others take shoal for Slurm.
        variables = {name: value for name, value in spec.variables.items() if not name.startswith(b"SLURM")}
        variables[b"SLURM_SUBMIT_DIR"] = spec.directory
        if "cpus-per-task" in values:
            cpus = max(1, (whole(options.cpus) or 1) // self._directives.tasks)
            variables |= as_bytes({"SLURM_CPUS_PER_TASK": str(cpus)})
        is_array = options.array is not None or options.each_line is not None
        self._directives.check_commands({*variables, *[_TASK_VARIABLE] * is_array})
        directory = os.path.join(spec.directory, os.fsencode(os.path.expanduser(values.get("chdir", ""))))
        needed: dict[str, list[str]] = {} if batch.after else values.get("dependency", {})
        return batch.but(
            spec=spec.but(variables=variables, directory=os.path.normpath(directory)),
            script=self._text.encode(errors="surrogateescape"),
            script_at=len(self._interpreter),
            task_variables=[_TASK_VARIABLE],
            after=needed.get("afterok", batch.after),
            after_any=needed.get("afterany", ()),
        )


def script_of(path: str) -> JobScript | None:
    """Returns the script at `path` if it has `#SBATCH` lines, or could not run as a program. Raises UsageError."""
    try:
        with open(path, "rb") as file:
            data = file.read(_SCRIPT_BYTES + 1)
    except OSError:
        return None
    text = _text_of(data)
    if "\0" in text.partition("\n")[0]:
        return None
    is_script = text.lstrip().startswith("#!") or path.endswith(".sh")
    if not (DIRECTIVE.search(text) or (is_script and not _is_program(path))):
        return None
    if len(data) > _SCRIPT_BYTES:
        raise UsageError(f"{path} is larger than the limit of {_SCRIPT_BYTES} bytes for a script")
    return JobScript(path, text)


def _text_of(data: bytes) -> str:
    """Undoes what Windows adds. Other bytes stay, because a script may be in any encoding, or end in an archive."""
    from .....capabilities.values.saved_text import encoding_of

    encoding = encoding_of(data)
    text = data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "replace").removeprefix("\ufeff")
    if "\0" in text:
        return text
    return text.replace("\r\n" if "\n" in text else "\r", "\n")


def _is_program(path: str) -> bool:
    import shutil

    return shutil.which(path) is not None


def _user() -> str:
    import getpass

    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return str(os.getuid())


def _set_defaults(options: argparse.Namespace, values: dict[str, object]) -> None:
    for name, value in values.items():
        if value and getattr(options, name) is None:
            setattr(options, name, value)
