"""The commands `cancel` and `retry`, and `wait --job`."""

from __future__ import annotations

import argparse
import contextlib
import math
import sys
import time

from .....capabilities.values.phrases import counted
from ....errors import NoMatch, ShoalError, TryAgain, UsageError
from ....jobs.agent_client import JobClient
from ....jobs.queue.batch import DONE, JobId, job_id
from ....jobs.queue.calls import AwaitJob, CancelJobs, RetryJob
from ....jobs.queue.client import AnyQueue, JobQueues
from ....jobs.submitting import log_in
from ... import output
from ...command import TIMEOUT_S, command
from ...demand import knows_limits
from ...output import Answer, TableRow
from ...parser import flag, option, positional
from ..resources.reserving import LiveLine
from .listing import counts_text, queues_of, reason_text

# Seconds for which `cancel` waits for running tasks to end, so that the next command mostly finds them gone.
_ENDING_SECONDS = 2.0
# Seconds between two states of a progress bar, and of one request without one.
_BAR_SECONDS, _QUIET_SECONDS = 0.5, 60.0
_BAR_WIDTH = 20
_UNFINISHED = ("waiting", "running", "unknown")


@command(
    positional("ids", "a job, a task, or a claim or waiter that shoal claims --all shows", nargs="*", metavar="JOB"),
    option("--name NAME", "cancel your unfinished jobs of this name"),
    flag("--all", "cancel all unfinished jobs that you have submitted on this node"),
)
def cancel(options: argparse.Namespace) -> int:
    if [bool(options.ids), options.name is not None, options.all].count(True) != 1:
        raise UsageError("give ids, or --name, or --all", hint="shoal jobs lists your jobs")
    agent = JobClient(options.socket or None, TIMEOUT_S)
    queues, rows, code = JobQueues(agent), list[Answer](), 0
    ending_by = time.monotonic() + _ENDING_SECONDS
    if not options.ids:
        found: Answer = {**queues.own.ask(CancelJobs(name=options.name))["cancelled"]} if queues.own.exists else {}
        if options.name is not None and not found:
            raise NoMatch(
                f"you have no unfinished job with the name {options.name!r}", hint="shoal jobs lists your jobs"
            )
        rows = [{"id": each, "was": "job", "tasks": count} for each, count in found.items()]
    for word in options.ids:
        try:
            rows.append(_cancel_job(queues, word) or _cancel_claim(agent, word))
        except ShoalError as error:
            if len(options.ids) == 1:
                raise
            code = output.report(error)
    for row in rows:
        if row["was"] == "job" and row["tasks"]:
            target, seconds = job_id(row["id"]), max(0.0, ending_by - time.monotonic())
            row["is_ending"] = not queues.at(target.node).ask(AwaitJob(target=target, seconds=seconds))["is_over"]
    output.write_outcome(options.output, {"cancelled": rows}, *map(_cancelled_text, rows))
    return code


def _cancel_job(queues: JobQueues, word: str) -> Answer | None:
    """Returns None if the word is no job of this user, and so may be a claim."""
    try:
        target = job_id(word)
    except UsageError:
        return None
    try:
        queue = queues.at(target.node)
        counts = queue.ask(CancelJobs(target=target))["cancelled"] if queue.exists else None
    except NoMatch:
        if target.node:
            raise
        return None
    return counts and {"id": str(target), "was": "job", "tasks": sum(counts.values())}


def _cancel_claim(agent: JobClient, word: str) -> Answer:
    if knows_limits(agent.hello()):
        with contextlib.suppress(NoMatch):
            answer = agent.call("cancel", {"claim_id": word})
            return {"id": word, "was": answer["was"], "tasks": 1, "is_ending": bool(answer["limit_s"])}
    hint = "shoal jobs and shoal claims --all list the ids; a job of another node is 17@NODE"
    raise NoMatch(f"there is no job, claim or waiter {word}", hint=hint)


def _cancelled_text(row: TableRow) -> str:
    if not row["tasks"]:
        return output.escaped(f"{row['id']} has already ended")
    tasks = f": {row['tasks']} tasks" * (row["tasks"] > 1)
    return output.escaped(f"{row['id']} cancelled{tasks}{'; what still runs gets its grace' * row['is_ending']}")


@command(positional("ids", "jobs, or tasks of an array such as 17_3", nargs="+", metavar="JOB"))
def retry(options: argparse.Namespace) -> None:
    agent = JobClient(options.socket or None, TIMEOUT_S)
    queues, rows = JobQueues(agent), list[Answer]()
    for target in sorted(map(job_id, options.ids), key=lambda each: each.job):  # a job needs only older ones
        queue = queues.at(target.node)
        answer = queue.ask(RetryJob(target=target))
        rows.append({"id": str(target), "tasks": (count := answer["tasks"])})
        if options.output != "json":
            output.write(f"{target}: {counted(count, 'task') if count else 'no task'} will run again")
        if unknown := queue.ask(AwaitJob(target=target))["counts"].get("unknown"):
            output.warn(f"the state of {counted(unknown, 'task')} is unknown; cancel such a task before you retry it")
        if count:
            output.warn(*log_in(agent, queue, answer["request"]))
    output.write_outcome(options.output, {"retried": rows})


def wait_for_jobs(options: argparse.Namespace) -> int:
    """Waits for the ids of `--job`. Returns 0 if all their tasks are done, and otherwise 1."""
    queues, until = queues_of(options), time.monotonic() + (options.timeout or math.inf)
    targets = [job_id(each) for ids in options.job for each in ids.split(",")]
    for target in targets:  # a wrong id must not show only after hours
        queues.at(target.node).ask(AwaitJob(target=target))
    summaries = [_wait_for(queues.at(target.node), target, until) for target in targets]
    texts = ("; ".join(filter(None, (f"{each['id']}: {counts_text(each)}", reason_text(each)))) for each in summaries)
    answer = {"jobs": [{name: each[name] for name in ("id", "counts")} for each in summaries]}
    output.write_outcome(options.output, answer, *map(output.escaped, texts))
    return int(any(each["counts"].keys() != {DONE} for each in summaries))


def _wait_for(queue: AnyQueue, target: JobId, until: float) -> TableRow:
    with contextlib.closing(LiveLine()) as line:
        while True:
            seconds = max(0.0, min(until - time.monotonic(), _BAR_SECONDS if sys.stderr.isatty() else _QUIET_SECONDS))
            summary = queue.ask(AwaitJob(target=target, seconds=seconds))
            if summary["is_over"]:
                return summary
            if time.monotonic() >= until:
                raise TryAgain(f"job {target} has not ended in time: {counts_text(summary)}")
            line.draw(f"{_bar(summary['counts'])} {counts_text(summary)}  {reason_text(summary)}")


def _bar(counts: TableRow) -> str:
    total = sum(counts.values())
    ended = total - sum(counts.get(state, 0) for state in _UNFINISHED)
    return f"[{'#' * (_BAR_WIDTH * ended // total):.<{_BAR_WIDTH}}] {ended}/{total}"
