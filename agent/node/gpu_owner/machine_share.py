"""The rest of what the agents of one machine share: its CPUs and memory, and the rules of its service. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ....capabilities.record.release_features import is_older
from ....placement.nodes.inventory import inventory_of
from ....placement.nodes.node_record import NodeRecord
from ....placement.resources.demand import CPUS, MEMORY, MILLI_PER_UNIT, PoolAmounts, amounts_of
from ..sections import LabelSource
from .neighbours import NeighbourAgent

# The labels by which an operator states a node's capacity.
_CAPACITY = frozenset(("cpu_count", "cpu_usable_milli", "ram_mb", "ram_limit_mb"))
SHARING_SINCE = "0.6.0"


class MachineShare(NamedTuple):
    """What the neighbours mean for this agent's books.

    `granted`: the CPUs and memory that they have granted out of this agent's. `foreign_mb`: the memory in use without
    a claim, as those with claims know it. `named_only`: the numbers of the GPUs that the service reserves.
    """

    granted: PoolAmounts = ()
    foreign_mb: int | None = None
    named_only: tuple[int, ...] = ()


class MachineAgent(NamedTuple):
    """An agent of this machine with its record, and the sources of its labels."""

    neighbour: NeighbourAgent
    node: NodeRecord
    sources: Mapping[str, LabelSource]

    @property
    def hostname(self) -> object:
        """The detected host name; None for a simulated node. A container with a name of its own is another machine."""
        source = self.sources.get("hostname")
        return self.node.get("hostname") if source is None else source.detected

    @property
    def capacity(self) -> dict[str, int]:
        inventory = inventory_of(self.node.capabilities)
        return {CPUS: inventory.usable_milli, MEMORY: inventory.total_mb}

    @property
    def is_embedded(self) -> bool:
        return self.neighbour.ownership.is_embedded

    def is_on_same_host(self, other: MachineAgent) -> bool:
        return self.hostname is not None and self.hostname == other.hostname

    def reserves_gpu(self, key: str, me: MachineAgent) -> bool:
        """Returns True if this service reserves a GPU. An older one tells only that it does not compete for it."""
        if not is_older(self.node.version, SHARING_SINCE):
            return key in self.neighbour.ownership.reserved
        gpus = (self.node.usage and self.node.usage.gpus) or ()
        has_reserved = any(gpu.is_reserved and not gpu.fault for gpu in gpus)
        return has_reserved and self.is_on_same_host(me) and self.neighbour.gpu_status(key) is None


def agents_sharing_capacity(me: MachineAgent, others: Sequence[MachineAgent]) -> list[MachineAgent]:
    """Returns the living agents whose grants this one subtracts. Several services are the operator's choice."""
    return [
        other
        for other in others
        if other.is_on_same_host(me)
        and (me.is_embedded or other.is_embedded)
        and _CAPACITY.isdisjoint((*me.sources, *other.sources))
        and other.neighbour.is_living
        and other.neighbour.ended_at is None
        and other.node.addr != me.node.addr  # an earlier run
    ]


def sum_neighbour_grants(me: MachineAgent, sharers: Sequence[MachineAgent]) -> MachineShare:
    """Adds up the grants of the `agents_sharing_capacity`.

    An agent under a limit, as in a container, has only a part of the machine. Grants from outside of that limit fill
    the rest of the machine first.
    """
    inside, outside, foreign = Counter[str](), Counter[str](), list[int]()
    for other in sharers:
        if (usage := other.node.usage) is not None:
            is_inside = other.capacity == me.capacity and other.neighbour.ownership.cgroups in (
                "",
                me.neighbour.ownership.cgroups,
            )
            (inside if is_inside else outside).update(claimed := dict(usage.claimed))
            if is_inside and claimed.get(MEMORY):
                foreign.append(usage.foreign_mb)
    whole = {CPUS: MILLI_PER_UNIT * _int_label(me.node, "cpu_count"), MEMORY: _int_label(me.node, "ram_mb")}
    rest = {pool: max(0, whole[pool] - size) for pool, size in me.capacity.items()}
    granted = {pool: min(size, inside[pool] + max(0, outside[pool] - rest[pool])) for pool, size in me.capacity.items()}
    return MachineShare(amounts_of(granted), min(foreign, default=None))


def _int_label(node: NodeRecord, label: str) -> int:
    return value if type(value := node.get(label)) is int else 0


def governing_system_agents(me: MachineAgent, others: Sequence[MachineAgent]) -> list[MachineAgent]:
    """Returns the services whose rules hold for a program. One that is stopped counts, unless another has come."""
    services = [other for other in others if me.is_embedded and not other.is_embedded]
    running = [other.hostname for other in services if other.neighbour.is_living]
    return [other for other in services if other.neighbour.is_living or other.hostname not in running]


def followed_system_agent(me: MachineAgent, services: Sequence[MachineAgent]) -> NodeRecord | None:
    """Returns the service whose cordon and drain this program follows. Several that run are a cluster on one host."""
    nodes = [service.node for service in services if service.is_on_same_host(me)]
    if sum(node.state.is_living for node in nodes) > 1:
        return None
    return max(nodes, key=lambda node: node.generation, default=None)
