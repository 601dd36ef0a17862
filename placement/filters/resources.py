"""Rules about what a task needs from a node: tools, CPUs, GPUs, named resources, and room for a model."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from operator import attrgetter

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.labels import LABELS, tool_label
from ..nodes.derive import installed_tools
from ..nodes.facts import NodeFacts, Status
from ..nodes.inventory import inventory_of
from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import resource_stock_of, try_allocate_on_node
from ..nodes.running import NoRoom, model_memory_shortfall, requested_resources_on_node, run_mode_if_idle
from ..request.errors import PlacementError
from ..request.task import OLLAMA
from ..resources.demand import CPUS, GPUS, MEMORY, Demand, format_memory
from ..resources.fit import Shortage
from ..resources.fit_texts import wanted_and_available
from ..resources.stock import Pool, Stock
from ..situation import Situation
from .rule import Reason, Remembered, Wording, rule
from .table import ReasonKind

_REASON_KIND_BY_POOL = {CPUS: ReasonKind.CPUS, MEMORY: ReasonKind.MEMORY_REQUEST, GPUS: ReasonKind.GPUS}


def _missing_tools_text(reason: Reason) -> str:
    missing = reason.wanted
    return "lacks " + ", ".join(missing) if isinstance(missing, tuple) else "lacks a tool"


def undetected_tools_advice(reason: Reason) -> str:
    """Returns advice to set labels by hand for the missing tools that agents do not detect; "" if there are none."""
    if reason.kind is not ReasonKind.MISSING_TOOLS or not isinstance(reason.wanted, tuple):
        return ""
    tools = [tool for tool in reason.wanted if tool_label(tool) not in LABELS]
    if not tools:
        return ""
    labels = " ".join(f"{tool_label(tool)}=true" for tool in tools)
    return f"shoal does not detect {', '.join(tools)}; where it is installed, run sudo shoal labels set {labels}"


def _tools_and_ollama_state(record: NodeRecord) -> Hashable:
    is_ollama_running = record.engines is not None and record.engines.ollama_running
    return installed_tools(record, inventory_of(record.capabilities)), is_ollama_running


@rule(
    Wording(ReasonKind.MISSING_TOOLS, "the required tools", _missing_tools_text, is_permanent=True),
    asks=lambda situation: tuple(situation.task.required_tools),
    shortcut=Remembered(alike=_tools_and_ollama_state),
)
def _missing_tool_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    if missing := [tool for tool in situation.task.required_tools if not _provides_tool(node, tool)]:
        yield Reason(ReasonKind.MISSING_TOOLS, wanted=tuple(missing))


def _provides_tool(node: NodeFacts, tool: str) -> bool:
    """Returns True if the node has the tool. Ollama counts if it is installed or running, even if it is not listed."""
    return node.ollama_usable if tool.lower() == OLLAMA else node.has_tool(tool)


def _model_shortfall_text(reason: Reason) -> str:
    """Returns a sentence that compares the memory which a model needs with the memory which the node has."""
    memory = reason.no_room
    if memory is None:
        return "the model does not fit"
    needed = format_memory(memory.need_mb)
    if memory.needs_gpus and not memory.gpu_mb:
        return f"needs {needed} on GPUs, has no GPU for it"

    where = " on GPUs" if memory.needs_gpus else ""
    at_most = "at most " if memory.is_lasting else ""
    breakdown = ""
    if memory.gpu_mb and memory.memory_mb:
        breakdown = f" ({format_memory(memory.gpu_mb)} on GPUs, {format_memory(memory.memory_mb)} of memory)"
    missing_mb = memory.need_mb - memory.has_mb
    outcome = f"{format_memory(missing_mb)} short" if missing_mb > 0 else "but cannot be divided to fit"
    return f"needs {needed}{where}, has {at_most}{format_memory(memory.has_mb)}{breakdown}, {outcome}"


@rule(
    Wording(ReasonKind.CPUS, "the demand for CPUs", is_essential=True),
    Wording(ReasonKind.GPUS, "the demand for GPUs", is_essential=True),
    Wording(ReasonKind.COUNTER, "the demand for a named resource", is_essential=True),
    Wording(ReasonKind.MODEL, "the memory of the model", _model_shortfall_text, is_essential=True),
    Wording(
        ReasonKind.MODEL_UNKNOWN,
        "the unknown size of the model",
        lambda reason: f"the size of the model {reason.wanted} is unknown",
        is_permanent=True,
        is_essential=True,
    ),
    asks=attrgetter("needs_claim"),
)
def demand_and_model_reasons(node: NodeFacts, situation: Situation) -> list[Reason]:
    """Excludes a node that lacks the resources that the task requests, or the memory for its model.

    A permanent shortage is reported in preference to a temporary one.
    """
    if node.status != Status.COMPLETE:
        return []
    task = situation.task_on(node)
    if task.demand and node.record is None:
        raise PlacementError(
            f"the NodeFacts {node.name!r} have no record against which to check {task.demand}; pass a NodeRecord, or"
            " ask for memory with memory_request_mb"
        )
    shortages = shortage_reasons(node.record, requested_resources_on_node(node, task), task.requirement)
    if not shortages:
        return _reasons_why_model_does_not_fit(node, situation)
    model_load = situation.sized_load
    is_lasting = any(reason.shortage is not None and reason.shortage.is_lasting for reason in shortages)
    if is_lasting or model_load is None or run_mode_if_idle(node, task, model_load) is not None:
        return shortages
    # The requested resources may become free, but the model would not fit even on the idle node.
    return [_model_memory_reason(model_memory_shortfall(node, task, model_load))]


def _reasons_why_model_does_not_fit(node: NodeFacts, situation: Situation) -> list[Reason]:
    """Returns why the task's model cannot run on the node now; empty if it can, or if the task has no model."""
    task, model_load = situation.task_on(node), situation.sized_load
    if situation.lacks_size:
        return [Reason(ReasonKind.MODEL_UNKNOWN, None if task.model is None else task.model.name)]
    if model_load is None or situation.run_mode_on(node) is not None:
        return []
    shortfall = model_memory_shortfall(node, task, model_load)
    # If the model would fit later, name the resources that are short now: a waiting request waits for those.
    awaited = None if shortfall.is_lasting else situation.demand_on(node)
    return shortage_reasons(node.record, awaited, task.requirement) or [_model_memory_reason(shortfall)]


@rule(asks=lambda situation: situation.needs and (situation.needs, situation.task.requirement), shortcut=Remembered())
def described_need_reasons(node: NodeFacts, situation: Situation) -> list[Reason]:
    """Excludes a node that lacks the resources, or the memory for a model, which the task's description asks for."""
    shortage = situation.needs and situation.needs.shortage_on(node, situation.task.requirement)
    if isinstance(shortage, Shortage):
        return _reason_per_scarce_resource(node.record, shortage)
    return [] if shortage is None else [_model_memory_reason(shortage)]


def _unstated_pools(record: NodeRecord) -> tuple[str, ...]:
    """Returns which of CPUs and memory a hand-written record does not show.

    An agent that cannot detect them grants any amount, so the record of an agent never lacks them.
    """
    if record.version:
        return ()
    return tuple(name for name in (CPUS, MEMORY) if name not in resource_stock_of(record).pools)


@rule(asks=lambda situation: situation.task.demand, shortcut=Remembered(alike=_unstated_pools, only=_unstated_pools))
def _unstated_pool_reasons(node: NodeFacts, situation: Situation) -> list[Reason]:
    """Excludes a node whose hand-written record does not show the CPUs or the memory that the task requests."""
    record, demand = node.record, situation.task.demand
    if record is None or demand is None or record.capabilities is None or not (unstated := _unstated_pools(record)):
        return []
    short = tuple(name for name, amount in demand.sums if amount and name in unstated)
    stock = Stock(dict.fromkeys(short, Pool(0)), ())
    return _reason_per_scarce_resource(record, Shortage(short, stock, demand, None))


def _model_memory_reason(shortfall: NoRoom) -> Reason:
    return Reason(ReasonKind.MODEL, shortfall.need_mb, shortfall.has_mb, no_room=shortfall)


def shortage_reasons(
    record: NodeRecord | None, demand: Demand | None, requirement: PlacementRequirement | None
) -> list[Reason]:
    """Returns a reason to exclude the node for each requested resource, such as CPUs, of which too little is free."""
    outcome = try_allocate_on_node(record, demand, requirement) if record is not None and demand else None
    return _reason_per_scarce_resource(record, outcome) if isinstance(outcome, Shortage) else []


def _reason_per_scarce_resource(record: NodeRecord | None, shortage: Shortage) -> list[Reason]:
    return [
        Reason(
            _REASON_KIND_BY_POOL.get(pool, ReasonKind.COUNTER),
            *wanted_and_available(shortage, pool),
            shortage=shortage._replace(pools=(pool,), has_gpu_owners=bool(record and record.gpu_owners)),
        )
        for pool in shortage.pools
    ]


RULES = (_missing_tool_reasons, _unstated_pool_reasons, demand_and_model_reasons, described_need_reasons)
