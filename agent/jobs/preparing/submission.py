"""The one way from `JobOptions` to a job for the queue, for `submit` and `supervise`, as commands and in Python."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...errors import BadArgument
from ..model.plain import Plain
from ..model.spec import IN_PLACE
from ..queue.batch import Batch, array_parts, check_log, checked_lines, indices
from .build_spec import job_spec, missing_program, unread_directives, unreplaced_port
from .gpu_programs import checked_for_gpus, for_python, of_containers, of_launchers

if TYPE_CHECKING:
    from ..claiming.agent_client import JobClient
    from ..model.options import JobOptions
    from .slurm.script import JobScript


class Submission(Plain):
    """A job that is ready for the queue. `tasks`: the indices or lines of an array, or None for a single job.

    `python_warnings`: those of the `warnings` that Python's `submit` issues. Add none: `-W error` would raise it.
    """

    batch: Batch
    tasks: Sequence[int] | Sequence[bytes] | None = None
    warnings: Sequence[str] = ()
    python_warnings: Sequence[str] = ()


def compose(
    agent: JobClient, options: JobOptions, lines_from: str = "each_line", *, in_place: bool = True
) -> Submission:
    """Returns the job, and queues nothing. Raises UsageError.

    `lines_from` names the lines in an error. `in_place`: a script's copy is only for a node that lacks the file.
    """
    if isinstance(options.array, str):
        ranges, limit = array_parts(options.array)
        options = options.but(array=ranges).with_defaults(max_running=limit)
    if script := script_in(options):
        options = script.with_gpu_type(agent, script.with_nodes(agent, script.filled_in(options)))
    spec, of_gpus = checked_for_gpus(agent, options, job_spec(agent, options))
    if script and in_place:
        spec = spec.but(variables={**spec.variables, IN_PLACE: b"1"})
    batch = Batch(
        spec=spec,
        max_running=options.max_running or 0,
        retries=options.retries,
        after=options.after,
        after_any=options.after_any,
        log=_log_pattern(options.log),
        error_log=_log_pattern(options.error_log),
    )
    tasks = _tasks(options, batch.spec.arguments, lines_from)
    if script:
        batch = script.completed(batch, tasks)
    of_script = script.warnings if script else unread_directives(batch.spec)
    warnings = [*of_script, *of_gpus, *missing_program(batch.spec), *unreplaced_port(batch.spec)]
    containers = of_containers(spec)
    of_all_gpus = for_python(spec, containers)
    printed = warnings + containers + of_launchers(spec)
    if script:
        printed += script.shared_node_warnings(options)
    return Submission(batch=batch, tasks=tasks, warnings=printed, python_warnings=warnings + of_all_gpus)


def script_in(options: JobOptions) -> JobScript | None:
    """Returns the command's script, if it is one that the queue copies. Raises UsageError."""
    if not options.command or not os.path.isfile(os.path.join(options.cwd or "", options.command[0])):
        return None
    from .slurm.script import script_of  # slow to import

    return script_of(options.command[0], options.cwd or "")


def _log_pattern(typed: str | None) -> bytes:
    return check_log(os.fsencode(os.path.expanduser(typed or "")))


def _tasks(options: JobOptions, arguments: Sequence[bytes], lines_from: str) -> Sequence[int] | Sequence[bytes] | None:
    if options.each_line is None:
        return None if options.array is None else indices(options.array)
    if options.array is not None:
        raise BadArgument("an array has indices or lines, not both", path="array")
    return checked_lines(options.each_line, arguments, lines_from)
