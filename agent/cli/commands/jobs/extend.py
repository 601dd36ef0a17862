"""Implements `shoal extend`, which raises the time limit of a job or a claim."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence

from .....capabilities.support.phrases import format_duration, pluralise
from .....capabilities.values.durations import lacks_unit
from ....errors import NoMatch, UsageError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.queue.batch import parse_job_id
from ....jobs.queue.client import QueueFinder
from ....jobs.queue.extending import check_agent_supports_time_extension, extend_job
from ... import claim_texts, output
from ...command import TIMEOUT_S, Subcommand
from ...output import Answer
from ...parser import duration, positional

_TYPED_JOB = re.compile(r"[0-9]+(_[0-9]+)?(@\S+)?")
_TYPED_TIME = re.compile(r"\+?(([0-9.]+(s|m|min|h|d))+|[0-9-]+(:[0-9]+)+)")


def _added(text: str) -> float:
    """Parses a duration such as `2h`, or `+2:00:00` as in Slurm, and returns seconds.

    A number without a unit is rejected, because some users would mean minutes and others seconds.
    """
    if lacks_unit(text := text.strip().removeprefix("+")):
        raise argparse.ArgumentTypeError(f"{text} needs a unit, such as {text}m or {text}h")
    return duration(text)


class _Extend(Subcommand):
    """The `shoal extend` command. It rejects a negative time or swapped arguments with a helpful message."""

    def main(self, name: str, words: Sequence[str]) -> int:
        for word, following in zip(words, (*words[1:], ""), strict=False):
            # Catch a negative time here. argparse would treat it as an option, and report that the time is missing.
            if re.match("-[0-9]", word):
                hint = "to end a job sooner, use shoal cancel JOB"
                raise UsageError(f"a time limit can only be made longer, and {word} would shorten it", hint=hint)
            if _TYPED_TIME.fullmatch(word) and _TYPED_JOB.fullmatch(following):
                raise UsageError("the job comes before the time", hint=f"write shoal extend {following} {word}")
        return super().main(name, words)


def _extend(options: argparse.Namespace) -> None:
    """Extends the time limit of the given job or claim, and prints the new limit."""
    agent = JobClient(options.socket or None, TIMEOUT_S)
    check_agent_supports_time_extension(agent)
    found = _of_job(agent, options.id, options.time) or _of_claim(agent, options.id, options.time)
    parts = [f"{options.id}: the time limit is now {format_duration(found['time_s'])}"]
    if found["running"] + found["waiting"] > 1:
        parts.append(f"for {pluralise(found['running'] + found['waiting'], 'task')}")
    elif found["left_s"] is not None:
        parts.append(f"{claim_texts.end({'ends_s': found['left_s']})} left")
    output.write_outcome(options.output, {"id": options.id, **found}, output.escaped(", ".join(parts)))


def _of_job(agent: JobClient, word: str, by_s: float) -> Answer | None:
    """Extends the time limit of one of the user's jobs by `by_s` seconds, and returns the new limit.

    Returns None if the id may be a claim id instead: if it has no job id's form, if the user has no job queue, or if it
    has no `@NODE` suffix and matches no job.
    """
    try:
        target = parse_job_id(word)
    except UsageError:
        return None
    try:
        queue = QueueFinder(agent).queue_of_job(target)
        return extend_job(agent, queue, target, by_s) if queue.exists else None
    except NoMatch:
        if target.node:
            raise
        return None


def _of_claim(agent: JobClient, word: str, by_s: float) -> Answer:
    """Extends the time limit of a claim by `by_s` seconds. The result has the same fields as for a job."""
    try:
        answer = agent.call("extend", {"claim_id": word, "by_s": by_s})
    except NoMatch:
        hint = "shoal jobs and shoal claims --all list the ids"
        raise NoMatch(f"you have no job {word}, and no claim has this id", hint=hint) from None
    return {"running": 1, "waiting": 0, "time_s": answer["time_s"], "left_s": answer["left_s"]}


extend: Subcommand = _Extend(
    _extend,
    (
        positional("id", "a job, a task, or a claim that shoal claims --all shows", metavar="JOB"),
        positional("time", "the time to add to its limit, such as 2h", type=_added, metavar="TIME"),
    ),
)
