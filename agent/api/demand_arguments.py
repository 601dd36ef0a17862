"""The arguments of a demand, which several calls share: `cpus`, `memory`, `gpus`, `gpu_memory`, `resources`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from ...capabilities.values.checks import did_you_mean
from ...placement.index.view import View
from ...placement.nodes.node_record import NodeRecord
from ...placement.request.task import Task
from ...placement.resources.demand import Demand
from ...placement.wire.demands import DEMAND_ARGUMENT_CHECKS, demand_from_arguments
from ..cluster.view_uncertainty import UNKNOWN_RESOURCE
from .arguments import Argument, refuse

DEMAND = tuple(Argument(name, check, default=None) for name, check in DEMAND_ARGUMENT_CHECKS.items())


def demand_in(arguments: Mapping[str, Any], view: View) -> Demand | None:
    """Returns the demand of a call; None if it has none. Raises BadArgument for a counter that no node has."""
    demand = demand_from_arguments(arguments)
    if demand:
        check_counters(demand, view)
    return demand or None


def _counters(record: NodeRecord) -> tuple[str, ...]:
    return () if record.usage is None else tuple(name for name, _ in record.usage.counters)


def check_counters(demand: Demand, view: View) -> None:
    if not demand.counters:
        return
    known = {
        name
        for names in view.index.group_cached(view.index.facets.nodes_with_record, "counters", _counters)
        for name in names
    }
    for name, _ in demand.counters:
        if name not in known:
            others = f"the cluster has {', '.join(sorted(known))}" if known else "a node declares one under [resources]"
            raise refuse(f"resources.{name}", f"{UNKNOWN_RESOURCE} {name!r}", did_you_mean(name, known) or others)


def task_in(arguments: Mapping[str, Any], view: View) -> Task | None:
    """Returns the task of a call together with its demand; None if the call has neither."""
    task: Task | None = arguments["task"]
    demand = demand_in(arguments, view)
    return task if demand is None else attrs.evolve(task or Task(), demand=demand)
