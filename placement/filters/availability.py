"""Rules about whether a node is there, and open to new work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter

from ..nodes.facts import NodeFacts, Status
from ..nodes.node_record import NO_SCHEDULE_NOTE, NodeState, Schedulable
from ..situation import Situation
from .rule import Reason, Remembered, Wording, rule
from .table import ReasonKind

# Two texts each for a node that is dead or has left. The second is used if it is known how long the node has been gone.
_GONE_NODE_TEXTS = {"dead": ("dead", "dead for {}"), "left": ("left the cluster", "left the cluster {} ago")}
_INCOMPLETE_STATUS_TEXTS: dict[str, str] = {
    Status.PARTIAL: "its capabilities have not arrived yet",
    Status.ERROR: "its capabilities could not be read",
}


@rule(
    Wording(
        ReasonKind.APPLE_FM_NOT_LOCAL,
        "the need for Apple's on-device model",
        "Apple's on-device model can only be used on the local node",
        is_permanent=True,
    ),
    Wording(
        ReasonKind.APPLE_FM_NOT_READY,
        "the need for a ready on-device model",
        "Apple's on-device model is not ready",
        is_permanent=True,
    ),
    asks=attrgetter("task.is_apple"),
    shortcut=Remembered(),
)
def _apple_model_reasons(node: NodeFacts, _: Situation) -> Iterator[Reason]:
    if not node.is_local:
        yield Reason(ReasonKind.APPLE_FM_NOT_LOCAL)
    elif not node.apple_ready:
        yield Reason(ReasonKind.APPLE_FM_NOT_READY)


def duration_text(seconds: float) -> str:
    """Returns a duration in whole units: `18 s`, `5 min`, `3 h`, `2 d`."""
    for length, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= length:
            return f"{seconds // length:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else "less than 1 s"


def status_text(status: str) -> str:
    return _INCOMPLETE_STATUS_TEXTS.get(status, f"its status is {status}")


def _status_reason_text(reason: Reason) -> str:
    if reason.actual not in _GONE_NODE_TEXTS:
        return status_text(str(reason.actual))
    alone, dated = _GONE_NODE_TEXTS[str(reason.actual)]
    return alone if reason.for_seconds is None else dated.format(duration_text(reason.for_seconds))


@rule(
    Wording(ReasonKind.STATUS, "missing or unreadable capabilities", _status_reason_text),
    asks=lambda situation: (situation.query, situation.needs_claim, situation.task.bootstraps_ollama),
    shortcut=Remembered(only=lambda record: record.capabilities is None, alike=attrgetter("state")),
)
def status_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Yields a reason to exclude a node that is gone, or whose capabilities are unknown but matter to the request."""
    if node.status == Status.COMPLETE:
        return
    # Unknown capabilities are tolerated in two cases, unless resources must be claimed: a query that only lists nodes,
    # whose requirement is checked separately, and a task that needs no tool but ollama, on a node that has ollama.
    has_ollama = node.ollama is not None and node.ollama.installed
    tolerates_unknown = situation.query or (situation.task.bootstraps_ollama and has_ollama)
    if node.status != Status.UNREACHABLE and tolerates_unknown and not situation.needs_claim:
        return
    if node.state.is_gone:
        since = None if node.record is None else node.record.gone_at
        for_seconds = None if since is None else max(0.0, situation.now - since)
        yield Reason(ReasonKind.STATUS, Status.COMPLETE.value, node.state.value, for_seconds=for_seconds)
    else:
        yield Reason(ReasonKind.STATUS, Status.COMPLETE.value, str(node.status))


def _closure_formatter(state: str, goal: str) -> Callable[[Reason], str]:
    """Returns a function that describes why a node takes no new work, for how long, and until when.

    An example is `draining for 5 min, to be empty in 9 min: disk`. There, `state` is "draining", `goal` is
    "to be empty", and "disk" is the operator's reason.
    """

    def text(reason: Reason) -> str:
        sentence = state if reason.for_seconds is None else f"{state} for {duration_text(reason.for_seconds)}"
        if isinstance(left_s := reason.wanted, int):  # the seconds to the deadline, negative once it has passed
            when = f"in {duration_text(left_s)}" if left_s >= 0 else f"{duration_text(-left_s)} ago"
            sentence += f", {goal} {when}"
        return f"{sentence}: {reason.actual}" if reason.actual else sentence

    return text


@rule(
    Wording(
        ReasonKind.UNREACHABLE,
        "the rule for unreachable nodes",
        "reports that other nodes cannot reach it at its address",
    ),
    Wording(ReasonKind.CORDONED, "the cordon", _closure_formatter("cordoned", "to be lifted")),
    Wording(ReasonKind.DRAINING, "the drain", _closure_formatter("draining", "to be empty")),
    Wording(ReasonKind.WEIGHT_ZERO, "the weight of 0", _closure_formatter("has weight 0", "")),
    shortcut=Remembered(
        only=lambda record: not record.takes_work, alike=attrgetter("unreachable", "schedulable", "weight")
    ),
)
def closure_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node that is unreachable, or that an operator has closed by a cordon, a drain or a weight of 0."""
    if node.unreachable:
        yield Reason(ReasonKind.UNREACHABLE)
    if node.schedulable is Schedulable.YES and node.weight > 0:
        return
    note = NO_SCHEDULE_NOTE if node.record is None else node.record.schedule_note
    closed_seconds = None if note.since is None else max(0.0, situation.now - note.since)
    if node.schedulable is not Schedulable.YES:
        kind = ReasonKind.CORDONED if node.schedulable is Schedulable.CORDONED else ReasonKind.DRAINING
        seconds_left = None if note.deadline is None else int(note.deadline - situation.now)
        yield Reason(kind, wanted=seconds_left, actual=note.reason or None, for_seconds=closed_seconds)
    if node.weight <= 0:
        yield Reason(ReasonKind.WEIGHT_ZERO, actual=note.reason or None, for_seconds=closed_seconds)


@rule(
    Wording(ReasonKind.SUSPECT, "the `strict` option", "suspected to be down, and the `strict` option is set"),
    asks=attrgetter("options.strict"),
    shortcut=Remembered(only=lambda record: record.state is NodeState.SUSPECT, alike=attrgetter("state")),
)
def _suspicion_reasons(node: NodeFacts, _: Situation) -> Iterator[Reason]:
    if node.state is NodeState.SUSPECT:
        yield Reason(ReasonKind.SUSPECT)


RULES = (_apple_model_reasons, status_reasons, closure_reasons, _suspicion_reasons)
