"""Rules about whether a node's agent would accept a request for which it has the resources."""

from __future__ import annotations

import math
from collections.abc import Iterator
from operator import attrgetter

from ...capabilities.record.release_features import FEATURES, lacks_feature, upgrade_message
from ...capabilities.support.phrases import format_duration
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.task import user_name_for_uid
from ..resources.fit_texts import claim_limit_text
from ..resources.usage import is_below_claim_limit
from ..situation import Situation
from .rule import Reason, Remembered, Wording, int_or_zero, rule
from .table import ReasonKind


@rule(
    Wording(
        ReasonKind.AGENT_VERSION,
        "the need for a newer agent",
        lambda reason: upgrade_message(str(reason.actual), str(reason.wanted)),
        is_permanent=True,
    ),
    asks=lambda situation: tuple(situation.options.features),
    shortcut=Remembered(alike=attrgetter("version")),
)
def _old_release_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node whose release of shoal lacks a feature of the work. The reason names the newest such feature."""
    if (record := node.record) is None:
        return
    if missing := [name for name in situation.options.features if lacks_feature(record.version, name)]:
        yield Reason(ReasonKind.AGENT_VERSION, max(missing, key=lambda name: FEATURES[name]), record.version)


def max_time_reasons(record: NodeRecord | None, time_s: float | None) -> list[Reason]:
    """Returns a reason if the node limits the time of a claim to less than `time_s` seconds."""
    if record is None or time_s is None or not 0 < record.max_time_s < time_s:
        return []
    return [Reason(ReasonKind.MAX_TIME, None if time_s == math.inf else time_s, record.max_time_s)]


@rule(
    Wording(
        ReasonKind.MAX_TIME,
        "the node's max_time",
        lambda reason: f"takes only work with a --time of at most {format_duration(int_or_zero(reason.actual))}",
        is_permanent=True,
    ),
    asks=attrgetter("time_s"),
    shortcut=Remembered(only=attrgetter("max_time_s"), alike=attrgetter("max_time_s")),
)
def _time_limit_reasons(node: NodeFacts, situation: Situation) -> list[Reason]:
    return max_time_reasons(node.record, situation.time_s)


def _no_jobs_text(reason: Reason) -> str:
    return f"is a program that runs only jobs of {reason.actual}" if reason.actual else "is a program that runs no jobs"


@rule(
    Wording(ReasonKind.NO_JOBS, "the need for a node that runs jobs", _no_jobs_text, is_permanent=True),
    asks=lambda situation: situation.options.job_user is not None and (situation.options.job_user,),
    shortcut=Remembered(alike=attrgetter("job_user")),
)
def _no_jobs_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes an agent inside a program whose socket the user's job could not reach."""
    if node.record is not None and not node.record.runs_jobs_of(situation.options.job_user):
        yield Reason(ReasonKind.NO_JOBS, actual=node.record.job_user)


def _may_refuse_some_user(record: NodeRecord) -> bool:
    """Returns True if the node holds so many claims that a user who had them all would get no more."""
    return record.usage is not None and not is_below_claim_limit(record.usage.claims, record.usage.claims)


@rule(
    Wording(
        ReasonKind.CLAIM_LIMIT,
        "the limit of claims",
        lambda reason: claim_limit_text(int_or_zero(reason.actual), int_or_zero(reason.wanted)),
        is_essential=True,
    ),
    asks=lambda situation: not situation.query and situation.needs_claim and (situation.task.user,),
    shortcut=Remembered(only=_may_refuse_some_user),
)
def _claim_limit_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node on which the task's user has reached the limit on the number of claims."""
    usage = None if node.record is None else node.record.usage
    users_claims = next((claims for uid, claims in node.at_limit if user_name_for_uid(uid) == situation.task.user), 0)
    if usage is not None and not is_below_claim_limit(users_claims, usage.claims):
        yield Reason(ReasonKind.CLAIM_LIMIT, wanted=usage.claims, actual=users_claims)


RULES = (_old_release_reasons, _time_limit_reasons, _no_jobs_reasons, _claim_limit_reasons)
