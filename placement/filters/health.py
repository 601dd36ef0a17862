"""Rules about a node's condition: memory pressure, battery, heat, and recent failures of the same kind of work."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from ...capabilities.support.phrases import pluralise
from ..experience.failures import FailureRecord
from ..nodes.facts import DARWIN_PRESSURE, LINUX_PSI, NodeFacts
from ..situation import Situation
from .rule import OnlyNamed, Reason, Remembered, Wording, rule
from .table import ReasonKind

# A node gets no heavy task if all its processes waited for memory for more than this percentage of the time (PSI
# `full`). Such a task would make the node unusable.
PSI_FULL_LIMIT = 70.0
# A Linux node gets no heavy task if some process waited for memory during at least this percentage of the time.
STALL_LIMIT = 15.0
# A node whose battery charge is below this percentage gets no heavy task, unless the node is on mains power.
MIN_BATTERY_PERCENT = 20.0
_OVERHEATED_STATES = frozenset(("serious", "critical"))
_PRESSURE_GUARD = "the memory pressure guard"


def _memory_pressure_formatter(who: str) -> Callable[[Reason], str]:
    """Returns a formatter for memory pressure, whose sentence says how long `who` waited for memory."""
    return lambda reason: f"{who} waited for memory {reason.actual} % of the time; the limit is {reason.wanted} %"


@rule(
    Wording(ReasonKind.PRESSURE_PSI_FULL, _PRESSURE_GUARD, _memory_pressure_formatter("all processes")),
    Wording(ReasonKind.PRESSURE_LINUX_STALL, _PRESSURE_GUARD, _memory_pressure_formatter("some processes")),
    Wording(ReasonKind.PRESSURE_DARWIN_HIGH, _PRESSURE_GUARD, lambda reason: f"memory pressure is {reason.actual}"),
    Wording(ReasonKind.PRESSURE_OTHER, _PRESSURE_GUARD, lambda reason: f"memory pressure is {reason.actual}"),
    asks=lambda situation: situation.task.is_heavy and situation.policy.filter.pressure_guard,
    shortcut=Remembered(),
)
def _memory_pressure_reasons(node: NodeFacts, _: Situation) -> Iterator[Reason]:
    """Yields a reason to exclude a node whose memory pressure is too high for a heavy task.

    Linux reports the share of time that processes stall on memory (PSI), and macOS reports a level. The reason's kind
    names that source, or is the generic `PRESSURE_OTHER` if the node spells the source with capital letters.
    """
    if (resources := node.resources) is None:
        return
    source = resources.pressure_source
    if resources.psi_full_avg10 > PSI_FULL_LIMIT:
        yield Reason(ReasonKind.PRESSURE_PSI_FULL, PSI_FULL_LIMIT, resources.psi_full_avg10)
    elif source.lower() == LINUX_PSI and resources.stall_avg10 >= STALL_LIMIT:
        kind = ReasonKind.PRESSURE_LINUX_STALL if source == LINUX_PSI else ReasonKind.PRESSURE_OTHER
        yield Reason(kind, STALL_LIMIT, resources.stall_avg10)
    elif source.lower() == DARWIN_PRESSURE and resources.pressure.lower() == "high":
        kind = ReasonKind.PRESSURE_DARWIN_HIGH if source == DARWIN_PRESSURE else ReasonKind.PRESSURE_OTHER
        yield Reason(kind, "below high", resources.pressure)


@rule(
    Wording(
        ReasonKind.BATTERY_LOW,
        "the battery guard",
        lambda reason: f"battery at {reason.actual} %; the minimum is {reason.wanted} %",
    ),
    Wording(ReasonKind.THERMAL, "the thermal guard", lambda reason: f"thermal state is {reason.actual}"),
    asks=lambda situation: situation.task.is_heavy and situation.policy.filter,
    shortcut=Remembered(),
)
def _battery_and_heat_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node with a low battery, or else an overheated one, from a heavy task."""
    if (resources := node.resources) is None:
        return
    policy, battery = situation.policy.filter, resources.battery_percent
    is_battery_low = battery is not None and battery < MIN_BATTERY_PERCENT and resources.power_source != "ac"
    if policy.battery_guard and is_battery_low:
        yield Reason(ReasonKind.BATTERY_LOW, MIN_BATTERY_PERCENT, battery)
    elif policy.thermal_guard and resources.thermal_state.lower() in _OVERHEATED_STATES:
        yield Reason(ReasonKind.THERMAL, "below serious", resources.thermal_state)


def _recent_failure_text(reason: Reason) -> str:
    record = reason.actual
    if not isinstance(record, FailureRecord):
        return "failed recently"
    return f"blocked for this kind of work after {pluralise(record.count, 'recent failure')} ({record.failure_class})"


def _nodes_with_failures(situation: Situation) -> Collection[str] | None:
    """Returns the ids of the nodes on which this kind of work has failed; None if a failure applies to all nodes."""
    failures = situation.deciding
    return failures.by_node if failures is not None and failures.anywhere is None else None


@rule(
    Wording(ReasonKind.FAILURE_MEMORY, "the block after a recent failure", _recent_failure_text),
    asks=lambda situation: situation.deciding is not None and situation.policy.filter.failure_memory,
    shortcut=OnlyNamed(_nodes_with_failures),
)
def _recent_failure_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    failure = situation.failure(node)
    if failure is not None and failure.is_blocking:
        yield Reason(ReasonKind.FAILURE_MEMORY, actual=failure)


RULES = (_memory_pressure_reasons, _battery_and_heat_reasons, _recent_failure_reasons)
