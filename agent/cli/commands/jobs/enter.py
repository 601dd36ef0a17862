"""Implements `shoal exec --job`, which runs a command inside one of the user's running jobs."""

from __future__ import annotations

import argparse
import os

from ....errors import Refused, ShoalError, UsageError, from_wire
from ....jobs.attached.entering import enter_task
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import RUNNING, JobId, parse_job_id
from ....jobs.queue.client import QueueFinder
from ... import output
from ...command import TIMEOUT_S
from ...output import Answer
from ...parser import Parser

# The options of `shoal exec` that go with `--job`. All others choose or change what the job already has.
_ALLOWED_OPTIONS = ("job", "command", "socket")


def run_in_job(parser: Parser, options: argparse.Namespace) -> int:
    """Runs the user's command inside the job, and returns the command's exit code."""
    _refuse_other_options(parser, options)
    if not options.command:
        raise UsageError("no command was given", hint=f"for a shell, write: shoal exec --job {options.job} -- bash")
    agent = JobClient(options.socket or None, TIMEOUT_S)
    target = parse_job_id(options.job)
    task = _only_running_task(target, list(QueueFinder(agent).queue_of_job(target).list_tasks(target)))
    run = enter_task(agent, task, [os.fsencode(word) for word in options.command])
    for end in run.ends.values():
        if end.problem is not None:
            raise from_wire(end.problem)
        if end.cause:
            output.print_error(ShoalError(f"job {task['id']} is ending, so the command was stopped"))
    return run.exit_code


def _refuse_other_options(parser: Parser, options: argparse.Namespace) -> None:
    defaults = parser.parse([])
    for flag, action in parser.options_by_name().items():
        name = action.dest
        if name not in _ALLOWED_OPTIONS and getattr(options, name, None) != getattr(defaults, name, None):
            raise UsageError(f"--job takes no {flag}", hint="the command gets the job's node, folder and resources")


def _only_running_task(target: JobId, tasks: list[Answer]) -> Answer:
    """Returns the task that the user means. Raises an error if it does not run, or if several do."""
    running = [task for task in tasks if task["state"] == RUNNING]
    if len(running) == 1:
        return running[0]
    if running:
        example = target.replace(task=running[0]["task"])
        raise UsageError(f"{len(running)} tasks of job {target} are running", hint=f"name one, such as {example}")
    state = f"is {tasks[0]['state']}" if len(tasks) == 1 else "has no running task"
    raise Refused(f"job {target} {state}", hint="only a running job can be entered")
