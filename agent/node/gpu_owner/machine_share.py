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
from .neighbours import Neighbour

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


class Resident(NamedTuple):
    """An agent of this machine with its record, and the sources of its labels."""

    neighbour: Neighbour
    node: NodeRecord
    sources: Mapping[str, LabelSource]

    @property
    def host(self) -> object:
        """The detected host name; None for a simulated node. A container with a name of its own is another machine."""
        source = self.sources.get("hostname")
        return self.node.get("hostname") if source is None else source.detected

    @property
    def sizes(self) -> dict[str, int]:
        inventory = inventory_of(self.node.capabilities)
        return {CPUS: inventory.usable_milli, MEMORY: inventory.total_mb}

    @property
    def is_embedded(self) -> bool:
        return self.neighbour.told.is_embedded

    def is_beside(self, other: Resident) -> bool:
        return self.host is not None and self.host == other.host

    def reserves(self, key: str, me: Resident) -> bool:
        """Returns True if this service reserves a GPU. An older one tells only that it does not compete for it."""
        if not is_older(self.node.version, SHARING_SINCE):
            return key in self.neighbour.told.reserved
        gpus = (self.node.usage and self.node.usage.gpus) or ()
        has_reserved = any(gpu.is_reserved and not gpu.fault for gpu in gpus)
        return has_reserved and self.is_beside(me) and self.neighbour.status(key) is None


def sharing_books(me: Resident, others: Sequence[Resident]) -> list[Resident]:
    """Returns the living agents whose grants this one subtracts. Several services are the operator's choice."""
    return [
        other
        for other in others
        if other.is_beside(me)
        and (me.is_embedded or other.is_embedded)
        and _CAPACITY.isdisjoint((*me.sources, *other.sources))
        and other.neighbour.is_living
        and other.neighbour.ended_at is None
        and other.node.addr != me.node.addr  # an earlier run
    ]


def share_of(me: Resident, sharers: Sequence[Resident]) -> MachineShare:
    """Adds up the grants of the `sharing_books`.

    An agent under a limit, as in a container, has only a part of the machine. Grants from outside of that limit fill
    the rest of the machine first.
    """
    inside, outside, foreign = Counter[str](), Counter[str](), list[int]()
    for other in sharers:
        if (usage := other.node.usage) is not None:
            is_inside = other.sizes == me.sizes and other.neighbour.told.cgroups in ("", me.neighbour.told.cgroups)
            (inside if is_inside else outside).update(claimed := dict(usage.claimed))
            if is_inside and claimed.get(MEMORY):
                foreign.append(usage.foreign_mb)
    whole = {CPUS: MILLI_PER_UNIT * _number(me.node, "cpu_count"), MEMORY: _number(me.node, "ram_mb")}
    rest = {pool: max(0, whole[pool] - size) for pool, size in me.sizes.items()}
    granted = {pool: min(size, inside[pool] + max(0, outside[pool] - rest[pool])) for pool, size in me.sizes.items()}
    return MachineShare(amounts_of(granted), min(foreign, default=None))


def _number(node: NodeRecord, label: str) -> int:
    return value if type(value := node.get(label)) is int else 0


def services_of(me: Resident, others: Sequence[Resident]) -> list[Resident]:
    """Returns the services whose rules hold for a program. One that is stopped counts, unless another has come."""
    services = [other for other in others if me.is_embedded and not other.is_embedded]
    running = [other.host for other in services if other.neighbour.is_living]
    return [other for other in services if other.neighbour.is_living or other.host not in running]


def followed(me: Resident, services: Sequence[Resident]) -> NodeRecord | None:
    """Returns the service whose cordon and drain this program follows. Several that run are a cluster on one host."""
    nodes = [service.node for service in services if service.is_beside(me)]
    if sum(node.state.is_living for node in nodes) > 1:
        return None
    return max(nodes, key=lambda node: node.generation, default=None)
