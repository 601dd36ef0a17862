"""Implements `shoal submit job.sh`: the script is copied into the queue, and its `#SBATCH` lines supply options."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Container, Sequence

from ....errors import UsageError
from ...claiming.agent_client import JobClient
from ...keeper.in_place import SLURM_PROLOGUE, posix_shell_name
from ...keeper.run_environment import with_script_checksum
from ...model.options import JobOptions
from ...model.spec import encode_variables
from ...queue.batch import BatchJob
from ..build_spec import command_summary
from . import script_warnings, shell
from .sbatch import DIRECTIVE_PATTERN, SbatchDirectives, convert_log_pattern, parse_mebibytes, parse_whole_number

# Maximum size of a script in bytes. The script is stored with the job, and sent with each task.
_MAX_SCRIPT_BYTES = 1 << 20
_TASK_ID_VARIABLE = "SLURM_ARRAY_TASK_ID"
# Maximum number of times that `--requeue` reruns a lost task, so that a task which crashes its nodes cannot loop
# forever.
_MAX_REQUEUES = 5


class JobScript:
    """A job's script with its parsed `#SBATCH` lines. `text` must have LF line endings. Raises UsageError."""

    def __init__(self, path: str, text: str) -> None:
        first = text.lstrip().partition("\n")[0]
        if not first.startswith("#!") or not first[2:].strip():
            raise UsageError(f"line 1 of {path}: expected the program that runs the script, such as #!/bin/bash")
        self._path, self._text, self._directives = path, text, SbatchDirectives(text, path)
        self._name, self._amounts = os.path.basename(path), (1, 0, 0)
        # Split the `#!` line as Linux does: everything after the program is a single argument.
        self._interpreter = first[2:].strip().split(None, 1)

    @property
    def warnings(self) -> list[str]:
        return self._directives.warnings

    def misplaced_flag_warnings(self, arguments: Sequence[str], flags: Container[str]) -> list[str]:
        """Returns a warning if shoal's `flags` follow a Slurm script's name, where they go to the script instead."""
        names = dict.fromkeys(word.partition("=")[0] for word in arguments)
        if not (misplaced := [name for name in names if name in flags]) or not DIRECTIVE_PATTERN.search(self._text):
            return []
        return [f"{self._path} gets {', '.join(misplaced)} among its arguments; flags for shoal go before the script"]

    def apply_directives(self, options: JobOptions) -> JobOptions:
        """Fills in unset options from the `#SBATCH` lines, and puts the script's interpreter before the command."""
        values = self._directives.values
        cpus, gpus, memory = self._directives.resources_per_node(
            parse_whole_number(options.cpus), parse_whole_number(options.gpus)
        )
        if options.memory:
            memory = 0
            with contextlib.suppress(ValueError):  # the agent judges the flag; this is only for SLURM_MEM_PER_NODE
                memory = parse_mebibytes(str(options.memory))
        self._amounts = cpus, gpus, memory
        if values.get("nodes", 1) > 1 and (options.copies or 1) == 1:
            self._directives.warn_about_directive(
                "nodes",
                "the script gets only one node; for more, add --copies N --strategy strict_spread --distributed",
            )
        array, max_running = values.get("array", (None, None))
        options = options.with_defaults(
            cpus=str(cpus),
            gpus=gpus,
            memory=memory and f"{memory}MiB",
            time=values.get("time"),
            name=values.get("job-name"),
            array=options.each_line is None and array,
            max_running=max_running,
        )
        about = {"name": options.name or self._name, "user": _user_name()}
        is_array = options.array is not None or options.each_line is not None
        log, errors = (
            convert_log_pattern(values.get(name, ""), **about, is_array=is_array) for name in ("output", "error")
        )
        return options.with_defaults(log=log, error_log=errors).replace(command=[*self._interpreter, *options.command])

    def shared_node_warnings(self, options: JobOptions) -> list[str]:
        """Returns a warning if the script asks for several nodes, and its copies may still share a node."""
        nodes = self._directives.values.get("nodes", 1)
        if nodes <= 1 or (options.copies or 1) == 1 or _has_node_for_each_copy(options):
            return []
        return [f"{self._path} asks for {nodes} nodes, but its copies may share a node; use --strategy strict_spread"]

    def apply_node_lists(self, agent: JobClient, options: JobOptions) -> JobOptions:
        """Returns the options with the script's `--nodelist` and `--exclude` applied as placement constraints.

        Names that are not in this cluster are ignored with a warning. If the user has chosen a node, neither list
        applies.
        """
        values = self._directives.values
        if not values.keys() & {"nodelist", "exclude"}:
            return options
        cluster_nodes = {node.name for node in agent.members(labels=False)} | set(agent.missing_node_names())
        node_lists: dict[str, list[str]] = {"nodelist": [], "exclude": []}
        for directive, flag in (("nodelist", "--on"), ("exclude", "--avoid")):
            node_lists[directive] = [name for name in values.get(directive, ()) if name in cluster_nodes]
            if unknown := [name for name in values.get(directive, ()) if name not in cluster_nodes]:
                shown = ", ".join(unknown[:3]) + (", ..." if len(unknown) > 3 else "")
                text = f"--{directive} is ignored for {shown}, which this cluster lacks; shoal submit has {flag}"
                self._directives.warn_about_directive(directive, text)
        if options.node is not None:
            return options
        if node_lists["exclude"]:
            options = options.replace(rules={"avoid": node_lists["exclude"], **options.rules})
        if len(node_lists["nodelist"]) == 1:
            return options.replace(node=node_lists["nodelist"][0])
        if node_lists["nodelist"]:
            listed = "node.name in ({})".format(", ".join(f'"{name}"' for name in node_lists["nodelist"]))
            return options.replace(require=f"({options.require}), {listed}" if options.require else listed)
        return options

    def apply_gpu_type(self, agent: JobClient, options: JobOptions) -> JobOptions:
        """Adds the GPU type of `--gres=gpu:TYPE:N` to the job's requirement, or warns that the type is ignored."""
        directive_by_type = {
            kind: directive for directive, kinds in self._directives.gpu_types.items() for kind in kinds
        }
        if not directive_by_type or not self._amounts[1]:
            return options
        from ..gpu_requirement import require_gpu_type  # slow to import

        if (
            len(directive_by_type) == 1
            and (narrowed := require_gpu_type(agent, options, next(iter(directive_by_type)))) is not None
        ):
            return narrowed
        why = "no node for the job has it" if len(directive_by_type) == 1 else "the script names several"
        for kind, directive in directive_by_type.items():
            text = f"the GPU type {kind} is ignored, because {why}; shoal submit has --require 'gpu[model=...]'"
            self._directives.warn_about_directive(directive, text)
        return options

    def attach_to_batch(self, batch: BatchJob, tasks: Sequence[int] | Sequence[bytes] | None) -> BatchJob:
        """Returns `batch` with a copy of the script, Slurm's variables, and the directives not yet applied.

        Call `apply_directives` first. `tasks` holds the indices or input lines of a job array, or None for a single
        job.
        """
        values, spec = self._directives.values, batch.spec
        directory = os.path.join(spec.directory, os.fsencode(os.path.expanduser(values.get("chdir", ""))))
        exported = {"SLURM_SUBMIT_DIR": os.fsdecode(spec.directory), **values.get("export", {})}
        if "cpus-per-task" in values:
            exported["SLURM_CPUS_PER_TASK"] = str(max(1, self._amounts[0] // self._directives.tasks_per_node))
        indices = [each for each in tasks or () if isinstance(each, int)]
        numbers = indices or range(len(tasks or ()))
        if numbers:
            exported |= shell.array_bound_variables(numbers)
        visible = [*exported] if tasks is None else [*exported, _TASK_ID_VARIABLE]

        # The job runs a copy of the script, so only an edit of the code that it starts can matter.
        text = self._text
        words = (word for line in text.splitlines() if not line.lstrip().startswith("#") for word in line.split())
        terms = with_script_checksum(
            spec.terms, (os.fsencode(word) for word in words if word.endswith(".py")), directory
        )
        if posix_shell_name(self._interpreter):
            own = shell.slurm_job_variables(self._directives, spec.name or self._name, _user_name(), self._amounts)
            if numbers:
                own |= shell.array_id_variables(numbers, '"$SHOAL_TASK"' if indices else '"${SHOAL_TASK_NUMBER:-0}"')
            exported["SHOAL_SLURM"] = shell.shell_definitions(own, self._directives, self._amounts[1])
            given, nodes, each = self._directives.srun_defaults(self._amounts[1])
            steps = given or nodes * each, spec.request.get("copies", 1)
            found = script_warnings.shell_script_warnings(
                text, [*visible, "SLURM_TMPDIR"], own, os.fsdecode(directory), steps=steps
            )
            text, terms = shell.with_prologue(text), terms.replace(has_tmpdir=True)
        else:
            found = script_warnings.program_warnings(text, visible)
        for warning, number in found.items():
            self._directives.warn_at_line(number, warning)
        if "signal" in values:
            name, seconds, is_for_shell = values["signal"]
            terms = terms.replace(warning_signal=name, warning_s=seconds, warns_shell=is_for_shell)
            if terms.time_s is None:
                self._directives.warn_about_directive("signal", "--signal never comes, because the job has no --time")

        if not spec.name and not terms.publish:  # else a script with `#!/usr/bin/env bash` would be listed as "env"
            named = " ".join(self._interpreter).split()
            program = [word for word in named if not word.startswith("-") and os.path.basename(word) != "env"][:1]
            note = command_summary([*program, self._path], program_exists=all(map(os.path.isfile, program)))
            spec = spec.replace(request={**spec.request, "note": note})

        # Those of a surrounding allocation would make Lightning and others take shoal for Slurm.
        variables = {name: value for name, value in spec.variables.items() if not name.startswith(b"SLURM")}
        needed: dict[str, Sequence[str]] = {} if batch.after or batch.after_any else values.get("dependency", {})
        return batch.replace(
            spec=spec.replace(
                variables=variables | encode_variables(exported), directory=os.path.normpath(directory), terms=terms
            ),
            script=text.encode(errors="surrogateescape"),
            script_at=len(self._interpreter),
            task_variables=[_TASK_ID_VARIABLE.encode()],
            requeues=_MAX_REQUEUES if values.get("requeue") else 0,
            after=needed.get("afterok", batch.after),
            after_any=needed.get("afterany", batch.after_any),
        )


def _has_node_for_each_copy(options: JobOptions) -> bool:
    """Returns True if a hard rule puts each copy on a different node. Both kinds of `spread` are only soft rules."""
    if options.strategy == "strict_spread":
        return True
    anti_affinity = options.rules.get("anti_affinity")
    if not anti_affinity or options.strategy == "strict_pack":
        return False
    # With `apart_from`, the rule separates the copies from the listed nodes, and not from each other.
    return not anti_affinity.get("apart_from")


def load_job_script(path: str, directory: str = "") -> JobScript | None:
    """Loads the script at `path` if it has `#SBATCH` lines, or if Linux could not execute it directly.

    Returns None for any other file, which then runs as an ordinary command. Raises UsageError.
    """
    try:
        with open(os.path.join(directory, path), "rb") as file:
            data = file.read(_MAX_SCRIPT_BYTES + 1)
    except OSError:
        return None
    text = _decode_script(data.replace(SLURM_PROLOGUE.encode(), b"", 1))  # a job may submit its own copy
    first = text.partition("\n")[0]
    if "\0" in first:
        return None
    is_script = text.lstrip().startswith("#!") or path.endswith(".sh")
    # Linux cannot run a script whose first line has what Windows adds.
    is_from_windows = text.startswith("#!") and not data.startswith(first.encode(errors="surrogateescape") + b"\n")
    if not (DIRECTIVE_PATTERN.search(text) or (is_script and (is_from_windows or not _is_executable(path, directory)))):
        return None
    if len(data) > _MAX_SCRIPT_BYTES:
        raise UsageError(f"{path} is larger than the limit of {_MAX_SCRIPT_BYTES} bytes for a script")
    return JobScript(path, text)


def _decode_script(data: bytes) -> str:
    """Decodes a script, and removes the byte order mark and CR line endings that Windows editors add.

    All other bytes are preserved, because a script may use any encoding, or have an archive appended.
    """
    from .....capabilities.support.saved_text import encoding_from_bom

    encoding = encoding_from_bom(data)
    text = data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "replace").removeprefix("\ufeff")
    if "\0" in text:
        return text
    return text.replace("\r\n" if "\n" in text else "\r", "\n")


def _is_executable(path: str, directory: str) -> bool:
    import shutil

    return shutil.which(os.path.join(directory, path) if "/" in path else path) is not None


def _user_name() -> str:
    import getpass

    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return str(os.getuid())
