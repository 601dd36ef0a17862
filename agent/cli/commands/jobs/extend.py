"""The command `extend`: gives a job or a claim more time."""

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
    """Reads `2h`, also as Slurm's `+2:00:00`. A bare number would be minutes to some, and seconds to others."""
    if lacks_unit(text := text.strip().removeprefix("+")):
        raise argparse.ArgumentTypeError(f"{text} needs a unit, such as {text}m or {text}h")
    return duration(text)


class _Extend(Subcommand):
    def main(self, name: str, words: Sequence[str]) -> int:
        for word, following in zip(words, (*words[1:], ""), strict=False):
            if re.match("-[0-9]", word):  # argparse would take it for an option, and miss the time
                hint = "to end a job sooner, use shoal cancel JOB"
                raise UsageError(f"a time limit can only be made longer, and {word} would shorten it", hint=hint)
            if _TYPED_TIME.fullmatch(word) and _TYPED_JOB.fullmatch(following):
                raise UsageError("the job comes before the time", hint=f"write shoal extend {following} {word}")
        return super().main(name, words)


def _extend(options: argparse.Namespace) -> None:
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
    """Returns None if the word is no job of this user, and so may be a claim."""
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
