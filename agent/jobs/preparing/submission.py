"""Turns `JobOptions` into a job for the queue. `submit` and `supervise` use it, both as commands and in Python."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...errors import BadArgument
from ...protocol.earlier_sizes import with_earlier_sizes
from ..keeper.started_script import with_started_script
from ..model.hidden_scripts import original_path
from ..model.plain import PlainValue
from ..model.spec import IN_PLACE_VARIABLE
from ..queue.batch import (
    SLURM_TASK_VARIABLE,
    BatchJob,
    parse_array_indices,
    split_array_ranges_and_limit,
    validated_log_pattern,
    validated_task_lines,
)
from .build_spec import (
    build_job_spec,
    ignored_sbatch_warnings,
    long_grace_warnings,
    missing_program_warnings,
    unreplaced_port_placeholder_warnings,
    with_sent_files,
)
from .gpu_programs import (
    apply_program_gpu_constraints,
    distributed_launcher_warnings,
    job_container_warnings,
)
from .node_choice import apply_node_choice

if TYPE_CHECKING:
    from ..claiming.agent_client import JobClient
    from ..model.options import JobOptions
    from .slurm.script import JobScript


class Submission(PlainValue):
    """A job that is ready to be queued, with the warnings about it.

    `tasks` holds the indices or input lines of a job array, or None for a single job.
    """

    batch: BatchJob
    tasks: Sequence[int] | Sequence[bytes] | None = None
    warnings: Sequence[str] = ()


def build_submission(
    agent: JobClient, options: JobOptions, lines_from: str = "each_line", *, in_place: bool = True
) -> Submission:
    """Builds a job from the user's options and the script's `#SBATCH` lines, without queueing it. Raises UsageError.

    `lines_from` is only for error messages: it names the source of the input lines in `options.each_line`.

    The job includes a copy of its script. If `in_place` is True, a node that has the original file, and may execute it,
    runs the script in that file's folder.
    """
    # A job may submit its own script again, whose hidden copy ends with that job.
    options = options.replace(command=[*map(original_path, options.command)])
    # Complete the options from the array's `%N` suffix and from the script's directives.
    if isinstance(options.array, str):
        ranges, limit = split_array_ranges_and_limit(options.array)
        options = options.replace(array=ranges).with_defaults(max_running=limit)
    options = apply_node_choice(agent, options)
    script = find_job_script(options)
    if script:
        options = script.apply_directives(options)
    if options.has_earlier_sizes:
        earlier = with_earlier_sizes({"requirement": options.require, "gpu_memory": options.gpu_memory})
        options = options.replace(require=earlier["requirement"], gpu_memory=earlier["gpu_memory"])
    if script:
        options = script.apply_constraint(agent, options)
        options = script.apply_nodelist_and_exclude(agent, options)
        options = script.apply_gpu_type(agent, options)

    # Build the job.
    spec, gpu_warnings = apply_program_gpu_constraints(agent, options, build_job_spec(options))
    if script and in_place:
        spec = spec.replace(variables={**spec.variables, IN_PLACE_VARIABLE: b"1"})
    batch = BatchJob(
        spec=spec,
        **options.checked_fields("batch"),
        log=_parse_log_path_pattern(options.log),
        error_log=_parse_log_path_pattern(options.error_log),
    )
    tasks = _array_indices_or_input_lines(options, batch.spec.arguments, lines_from)
    if script:
        batch = script.add_script_to_job(batch, tasks)
    elif options.array is not None:
        batch = batch.replace(task_variables=[SLURM_TASK_VARIABLE.encode()])

    script_warnings = script.warnings if script else ignored_sbatch_warnings(batch.spec, batch.task_variables)
    warnings = [
        *script_warnings,
        *gpu_warnings,
        *missing_program_warnings(batch.spec),
        *unreplaced_port_placeholder_warnings(batch.spec),
        *long_grace_warnings(batch.spec),
        *job_container_warnings(spec),
        *distributed_launcher_warnings(spec),
    ]
    if options.send and (batch.after or batch.after_any):
        from .earlier_jobs import check_earlier_jobs  # few jobs need it

        check_earlier_jobs(agent, batch)
    spec, omissions = with_sent_files(batch.spec, options, tasks or (), script=batch.script, is_durable=True)
    if spec.files is not None and (batch.log or batch.error_log):
        warnings.append("the log is written on the job's node, and is not fetched; shoal logs prints it")
    if spec.files is None and not batch.script:
        spec = spec.replace(terms=with_started_script(spec.terms, spec.arguments, spec.directory))
    return Submission(batch=batch.replace(spec=spec), tasks=tasks, warnings=[*warnings, *omissions])


def find_job_script(options: JobOptions) -> JobScript | None:
    """Returns the script that the command starts, if the queue must store a copy of it; else None.

    Raises UsageError.
    """
    if not options.command or not os.path.isfile(os.path.join(options.cwd or "", options.command[0])):
        return None
    from .slurm.script import load_job_script  # slow to import

    return load_job_script(options.command[0], options.cwd or "", is_lenient=options.has_lenient_script)


def _parse_log_path_pattern(typed: str | None) -> bytes:
    return validated_log_pattern(os.fsencode(os.path.expanduser(typed or "")))


def _array_indices_or_input_lines(
    options: JobOptions, arguments: Sequence[bytes], lines_from: str
) -> Sequence[int] | Sequence[bytes] | None:
    if options.each_line is None:
        return None if options.array is None else parse_array_indices(options.array)
    if options.array is not None:
        raise BadArgument("an array has indices or lines, not both", path="array")
    return validated_task_lines(options.each_line, arguments, lines_from)
