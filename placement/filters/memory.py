"""Rules about a node's free memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter

from ..nodes.facts import NodeFacts
from ..nodes.headroom import min_free_ram_for_node
from ..resources.demand import Demand, format_memory
from ..situation import Situation
from .resources import shortage_reasons
from .rule import EnoughMemory, OnlyNamed, Reason, Wording, int_or_zero, rule
from .table import ReasonKind


def _memory_shortage_formatter(what: str) -> Callable[[Reason], str]:
    """Returns a formatter for a memory shortage, whose sentence begins with `what`."""

    def text(reason: Reason) -> str:
        wanted, actual = int_or_zero(reason.wanted), int_or_zero(reason.actual)
        return (
            f"{what}: needs {format_memory(wanted)}, has {format_memory(actual)}, "
            f"{format_memory(wanted - actual)} short"
        )

    return text


def _free_memory_needed_mb(node: NodeFacts, situation: Situation) -> int:
    return max(min_free_ram_for_node(node, situation.task), situation.task.memory_request_mb)


@rule(
    Wording(ReasonKind.MEMORY_REQUEST, "the memory request", _memory_shortage_formatter("memory request")),
    Wording(ReasonKind.MIN_FREE_RAM, "the minimum free memory", _memory_shortage_formatter("free memory")),
    asks=lambda situation: situation.task.min_free_ram_mb > 0 or situation.task.memory_request_mb > 0,
    shortcut=EnoughMemory(_free_memory_needed_mb),
)
def _free_memory_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node whose free memory is below the task's `memory_request_mb` or its `min_free_ram_mb`."""
    free_mb, requested_mb = node.allocatable_at_best_mb, situation.task.memory_request_mb
    minimum_mb = min_free_ram_for_node(node, situation.task)
    below_minimum = Reason(ReasonKind.MIN_FREE_RAM, minimum_mb, free_mb) if free_mb < minimum_mb else None
    if free_mb < requested_mb:
        # If the node reports its claims, a more detailed reason can say who holds the memory.
        reports_claims = node.available_mb is not None
        detailed = shortage_reasons(node.record, Demand(memory_mb=requested_mb), None) if reports_claims else []
        reason = detailed[0] if detailed else Reason(ReasonKind.MEMORY_REQUEST, requested_mb, free_mb)
        yield reason._replace(beside=below_minimum)
    elif below_minimum is not None:
        yield below_minimum


@rule(
    Wording(
        ReasonKind.EMPIRICAL_PEAK_RAM,
        "the peak memory of earlier runs",
        _memory_shortage_formatter("peak memory of earlier runs"),
    ),
    asks=lambda situation: situation.observed and situation.policy.filter.empirical_peak,
    shortcut=OnlyNamed(attrgetter("observed")),
)
def _past_peak_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node that has less free memory than the task used at its peak in earlier runs there."""
    run = situation.observation(node)
    if run is not None and node.allocatable_at_best_mb < run.peak_ram_mb:
        yield Reason(ReasonKind.EMPIRICAL_PEAK_RAM, run.peak_ram_mb, node.allocatable_at_best_mb)


RULES = (_free_memory_reasons, _past_peak_reasons)
KINDS = frozenset(wording.kind for each in RULES for wording in each.wordings)
