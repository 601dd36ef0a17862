"""Implements `shoal submit job.sh`: the script is copied into the queue, and its `#SBATCH` lines supply options."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Container, Iterator, Sequence

from ....errors import UsageError
from ...claiming.agent_client import JobClient
from ...keeper.in_place import SLURM_PROLOGUE, posix_shell_name
from ...keeper.run_environment import with_script_checksum
from ...model.options import JobOptions
from ...model.spec import JobTerms, encode_variables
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
        shebang = text.lstrip().partition("\n")[0]
        if not shebang.startswith("#!") or not shebang[2:].strip():
            raise UsageError(f"line 1 of {path}: expected the program that runs the script, such as #!/bin/bash")
        self._path = path
        self._text = text
        self._directives = SbatchDirectives(text, path)
        self._name = os.path.basename(path)
        # The job's CPUs, GPUs and MiB of memory on each node. `apply_directives` sets them.
        self._amounts = (1, 0, 0)
        # Split the `#!` line as Linux does: everything after the program is a single argument.
        self._interpreter = shebang[2:].strip().split(None, 1)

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
        cpus, gpus, memory_mib = self._directives.resources_per_node(
            parse_whole_number(options.cpus), parse_whole_number(options.gpus)
        )
        if options.memory:
            # Parse the user's --memory only to set SLURM_MEM_PER_NODE. The agent validates the flag later.
            memory_mib = 0
            with contextlib.suppress(ValueError):
                memory_mib = parse_mebibytes(str(options.memory))
        self._amounts = cpus, gpus, memory_mib
        if values.get("nodes", 1) > 1 and (options.copies or 1) == 1:
            self._directives.warn_about_directive(
                "nodes",
                "the script gets only one node; for more, add --copies N --strategy strict_spread --distributed",
            )
        array, max_running = values.get("array", (None, None))
        options = options.with_defaults(
            cpus=str(cpus),
            gpus=gpus,
            memory=f"{memory_mib}MiB" if memory_mib else None,
            time=values.get("time"),
            name=values.get("job-name"),
            array=array if options.each_line is None else None,
            max_running=max_running,
        )

        # Convert the log paths last, because they depend on the job's name and on whether the job is an array.
        name = options.name or self._name
        user = _user_name()
        is_array = options.array is not None or options.each_line is not None
        options = options.with_defaults(
            log=convert_log_pattern(values.get("output", ""), name=name, user=user, is_array=is_array),
            error_log=convert_log_pattern(values.get("error", ""), name=name, user=user, is_array=is_array),
        )
        return options.replace(command=[*self._interpreter, *options.command])

    def warnings_if_copies_may_share_node(self, options: JobOptions) -> list[str]:
        """Returns a warning if the script asks for several nodes, but two of its copies may land on one node."""
        nodes = self._directives.values.get("nodes", 1)
        if nodes <= 1 or (options.copies or 1) == 1 or _requires_separate_node_per_copy(options):
            return []
        return [f"{self._path} asks for {nodes} nodes, but its copies may share a node; use --strategy strict_spread"]

    def apply_nodelist_and_exclude(self, agent: JobClient, options: JobOptions) -> JobOptions:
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
            gpu_type: directive for directive, types in self._directives.gpu_types.items() for gpu_type in types
        }
        _, gpus, _ = self._amounts
        if not directive_by_type or not gpus:
            return options
        from ..gpu_requirement import options_restricted_to_gpu_type  # slow to import

        if len(directive_by_type) == 1:
            (gpu_type,) = directive_by_type
            restricted = options_restricted_to_gpu_type(agent, options, gpu_type)
            if restricted is not None:
                return restricted
            reason = "no node for the job has it"
        else:
            reason = "the script names several"
        for gpu_type, directive in directive_by_type.items():
            text = f"the GPU type {gpu_type} is ignored, because {reason}; shoal submit has --require 'gpu[model=...]'"
            self._directives.warn_about_directive(directive, text)
        return options

    def add_script_to_job(self, batch: BatchJob, tasks: Sequence[int] | Sequence[bytes] | None) -> BatchJob:
        """Returns `batch` with a copy of the script, Slurm's variables, and the directives not yet applied.

        Call `apply_directives` first. `tasks` holds the indices or input lines of a job array, or None for a single
        job.
        """
        values = self._directives.values
        spec = batch.spec
        cpus, gpus, _ = self._amounts
        directory = os.path.join(spec.directory, os.fsencode(os.path.expanduser(values.get("chdir", ""))))

        # Collect the variables that the script and all its child processes get.
        exported = {"SLURM_SUBMIT_DIR": os.fsdecode(spec.directory), **values.get("export", {})}
        if "cpus-per-task" in values:
            exported["SLURM_CPUS_PER_TASK"] = str(max(1, cpus // self._directives.tasks_per_node))
        explicit_indices = [task for task in tasks or () if isinstance(task, int)]
        task_indices = explicit_indices or range(len(tasks or ()))  # an array of lines is numbered from 0
        if task_indices:
            exported |= shell.slurm_array_range_variables(task_indices)
        exported_names = [*exported] if tasks is None else [*exported, _TASK_ID_VARIABLE]

        # To detect later edits, checksum the Python code that the script starts. The job has a copy of the script
        # itself.
        terms = with_script_checksum(spec.terms, _python_paths_in(self._text), directory)

        # A shell script also gets `srun` and more Slurm variables. Warn of the Slurm features that are still missing.
        text = self._text
        if posix_shell_name(self._interpreter):
            name = spec.name or self._name
            shell_variables = shell.slurm_job_variables(self._directives, name, _user_name(), self._amounts)
            if task_indices:
                current_index = '"$SHOAL_TASK"' if explicit_indices else '"${SHOAL_TASK_NUMBER:-0}"'
                shell_variables |= shell.slurm_array_job_id_variables(task_indices, current_index)
            exported["SHOAL_SLURM"] = shell.slurm_emulation_shell_code(shell_variables, self._directives, gpus)
            total_tasks, nodes, tasks_per_node = self._directives.default_srun_task_and_node_counts(gpus)
            steps = (total_tasks or nodes * tasks_per_node, spec.request.get("copies", 1))
            line_by_warning = script_warnings.slurm_usage_warnings_for_shell_script(
                text, [*exported_names, "SLURM_TMPDIR"], shell_variables, os.fsdecode(directory), steps=steps
            )
            text = shell.with_slurm_emulation_prologue(text)
            terms = terms.replace(has_tmpdir=True)
        else:
            line_by_warning = script_warnings.slurm_usage_warnings_for_program(text, exported_names)
        for warning, line_number in line_by_warning.items():
            self._directives.warn_at_line(line_number, warning)
        terms = self._apply_signal_directive(terms)

        if not spec.name and not terms.publish:
            spec = spec.replace(request={**spec.request, "note": self._summary_for_listings()})
        # Drop inherited SLURM* variables, which would make Lightning and other libraries assume a real Slurm job.
        variables = {name: value for name, value in spec.variables.items() if not name.startswith(b"SLURM")}
        # The user's --after and --after-any override the script's --dependency.
        dependencies: dict[str, Sequence[str]] = {} if batch.after or batch.after_any else values.get("dependency", {})
        return batch.replace(
            spec=spec.replace(
                variables=variables | encode_variables(exported), directory=os.path.normpath(directory), terms=terms
            ),
            script=text.encode(errors="surrogateescape"),
            script_at=len(self._interpreter),
            task_variables=[_TASK_ID_VARIABLE.encode()],
            requeues=_MAX_REQUEUES if values.get("requeue") else 0,
            after=dependencies.get("afterok", batch.after),
            after_any=dependencies.get("afterany", batch.after_any),
        )

    def _apply_signal_directive(self, terms: JobTerms) -> JobTerms:
        """Adds the script's `--signal` to the job's run options, and warns if the job has no time limit."""
        if "signal" not in self._directives.values:
            return terms
        name, seconds, is_for_shell = self._directives.values["signal"]
        if terms.time_s is None:
            self._directives.warn_about_directive("signal", "--signal never comes, because the job has no --time")
        return terms.replace(warning_signal=name, warning_s=seconds, warns_shell=is_for_shell)

    def _summary_for_listings(self) -> str:
        """Returns a description such as `bash job.sh`. It skips the `env` of `#!/usr/bin/env bash`, and any flags."""
        words = " ".join(self._interpreter).split()
        program = [word for word in words if not word.startswith("-") and os.path.basename(word) != "env"][:1]
        return command_summary([*program, self._path], program_exists=all(map(os.path.isfile, program)))


def _python_paths_in(script_text: str) -> Iterator[bytes]:
    """Yields the words of a script that end in `.py`, except in comment lines."""
    for line in script_text.splitlines():
        if not line.lstrip().startswith("#"):
            yield from (os.fsencode(word) for word in line.split() if word.endswith(".py"))


def _requires_separate_node_per_copy(options: JobOptions) -> bool:
    """Returns True if the options guarantee that each copy of the job runs on a different node.

    `spread` does not count, because it is only a preference.
    """
    if options.strategy == "strict_spread":
        return True
    anti_affinity = options.rules.get("anti_affinity")
    if not anti_affinity or options.strategy == "strict_pack":
        return False
    # With `apart_from`, the rule keeps the copies away from the listed nodes, and not from each other.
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
    # A running job may resubmit its own copy of the script, so remove the code that shoal inserted into that copy.
    text = _decode_script(data.replace(SLURM_PROLOGUE.encode(), b"", 1))
    first_line = text.partition("\n")[0]
    if "\0" in first_line:  # a binary file
        return None
    if not DIRECTIVE_PATTERN.search(text):
        is_script = text.lstrip().startswith("#!") or path.endswith(".sh")
        if not is_script:
            return None
        # Linux cannot execute a script whose `#!` line has a byte order mark or a CR from a Windows editor.
        is_from_windows = text.startswith("#!") and not data.startswith(
            first_line.encode(errors="surrogateescape") + b"\n"
        )
        if not is_from_windows and _is_executable(path, directory):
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
