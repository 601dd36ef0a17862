"""Decides how the agents on one machine share its CPUs and memory, and which system agent an embedded agent obeys.

An agent that is embedded in a program adopts the cordon, the drain and the reserved GPUs of the machine's system agent.
This module does no I/O; `daemon/machine_sharing` applies its results.
"""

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

# The labels with which an operator can override a node's detected CPU and memory capacity.
_CAPACITY_LABELS = frozenset(("cpu_count", "cpu_usable_milli", "ram_mb", "ram_limit_mb"))
# The first release in which the agents on one machine coordinate their CPUs, memory and reserved GPUs.
SHARING_SINCE = "0.6.0"


class SharedMachineUsage(NamedTuple):
    """The resources that this agent cannot hand out because other agents run on the same machine."""

    granted: PoolAmounts = ()
    """How much of this agent's CPUs and memory the other agents have already handed out to claims."""
    unclaimed_used_mb: int | None = None
    """The MiB of memory used by processes without a claim. Only agents that have memory claims are asked for this."""
    reserved_gpu_indexes: tuple[int, ...] = ()
    """The GPUs that the machine's system agent excludes from claims with the setting `reserve.gpus`."""


class AgentOnMachine(NamedTuple):
    """One of the agents on this machine, with the data that it has gossiped.

    `sources` has an entry for each of the agent's labels that an operator has set by hand.
    """

    neighbour: NeighbourAgent
    node: NodeRecord
    sources: Mapping[str, LabelSource]

    @property
    def hostname(self) -> object:
        """The host name that the agent detected, ignoring any override by an operator; None for a simulated node.

        A container with its own host name counts as a separate machine.
        """
        source = self.sources.get("hostname")
        return self.node.get("hostname") if source is None else source.detected

    @property
    def capacity(self) -> dict[str, int]:
        inventory = inventory_of(self.node.capabilities)
        return {CPUS: inventory.usable_milli, MEMORY: inventory.total_mb}

    @property
    def is_embedded(self) -> bool:
        return self.neighbour.ownership.is_embedded

    def is_on_same_host(self, other: AgentOnMachine) -> bool:
        return self.hostname is not None and self.hostname == other.hostname

    def reserves_gpu(self, gpu_key: str, me: AgentOnMachine) -> bool:
        """Returns True if this system agent keeps all work off the GPU `gpu_key` with the setting `reserve.gpus`."""
        if not is_older(self.node.version, SHARING_SINCE):
            return gpu_key in self.neighbour.ownership.reserved
        # Before shoal 0.6.0, an agent does not gossip the ids of its reserved GPUs. If such an agent on this host has
        # reserved some GPU, and does not list this GPU as claimable, assume that it has reserved this GPU.
        gpus = (self.node.usage and self.node.usage.gpus) or ()
        has_reserved = any(gpu.is_reserved and not gpu.fault for gpu in gpus)
        return has_reserved and self.is_on_same_host(me) and self.neighbour.gpu_status(gpu_key) is None


def agents_sharing_capacity(me: AgentOnMachine, others: Sequence[AgentOnMachine]) -> list[AgentOnMachine]:
    """Returns the other running agents on this host whose grants reduce the CPUs and memory that `me` can grant.

    Two system agents never share capacity, because running several on one host is the operator's choice. Nor do two
    agents if an operator has set the capacity of either with labels.
    """
    return [
        other
        for other in others
        if other.is_on_same_host(me)
        and (me.is_embedded or other.is_embedded)
        and _CAPACITY_LABELS.isdisjoint((*me.sources, *other.sources))
        and other.neighbour.is_living
        and other.neighbour.ended_at is None
        and other.node.addr != me.node.addr  # An agent with the same address is an earlier run of this agent.
    ]


def sum_neighbour_grants(me: AgentOnMachine, neighbours: Sequence[AgentOnMachine]) -> SharedMachineUsage:
    """Returns how much of this agent's CPUs and memory the other agents on the machine have granted to claims.

    An agent under a cgroup limit, as in a container, has only part of the machine. Grants by agents outside that limit
    count against this agent only once they exceed the remainder of the machine.
    """
    # Add up the grants of the agents inside and outside this agent's cgroup limit separately.
    granted_inside = Counter[str]()
    granted_outside = Counter[str]()
    unclaimed_usage_reports_mb: list[int] = []
    for other in neighbours:
        usage = other.node.usage
        if usage is None:
            continue
        claimed = dict(usage.claimed)
        if _is_under_same_cgroup_limit(me, other):
            granted_inside.update(claimed)
            if claimed.get(MEMORY):
                unclaimed_usage_reports_mb.append(usage.foreign_mb)
        else:
            granted_outside.update(claimed)

    # Count all grants inside the limit, and the outside grants that do not fit into the remainder of the machine.
    machine_capacity = {
        CPUS: MILLI_PER_UNIT * _int_label_or_zero(me.node, "cpu_count"),
        MEMORY: _int_label_or_zero(me.node, "ram_mb"),
    }
    granted: dict[str, int] = {}
    for resource, own_capacity in me.capacity.items():
        remainder = max(0, machine_capacity[resource] - own_capacity)
        overflow = max(0, granted_outside[resource] - remainder)
        granted[resource] = min(own_capacity, granted_inside[resource] + overflow)
    return SharedMachineUsage(amounts_of(granted), min(unclaimed_usage_reports_mb, default=None))


def _is_under_same_cgroup_limit(me: AgentOnMachine, other: AgentOnMachine) -> bool:
    """Guesses whether two agents run under the same cgroup limit on CPUs and memory, as in one container.

    The agents must have equal capacity. They must also have the same cgroup namespace, if `other` reports one.
    """
    return other.capacity == me.capacity and other.neighbour.ownership.cgroups in ("", me.neighbour.ownership.cgroups)


def _int_label_or_zero(node: NodeRecord, label: str) -> int:
    return value if type(value := node.get(label)) is int else 0


def governing_system_agents(me: AgentOnMachine, others: Sequence[AgentOnMachine]) -> list[AgentOnMachine]:
    """Returns the machine's system agents, whose cordon and reserved GPUs an agent embedded in a program obeys.

    Returns [] if `me` is not embedded. A system agent that has stopped still counts, until another system agent runs
    under the same host name.
    """
    system_agents = [other for other in others if me.is_embedded and not other.is_embedded]
    running_hostnames = [other.hostname for other in system_agents if other.neighbour.is_living]
    return [other for other in system_agents if other.neighbour.is_living or other.hostname not in running_hostnames]


def find_system_agent_to_follow(me: AgentOnMachine, system_agents: Sequence[AgentOnMachine]) -> NodeRecord | None:
    """Returns the system agent on this host, so that the embedded agent `me` can copy its cordon or drain.

    Returns None if there is no system agent. Also returns None if several are running, because none of them then stands
    for the whole host.
    """
    nodes = [agent.node for agent in system_agents if agent.is_on_same_host(me)]
    if sum(node.state.is_living for node in nodes) > 1:
        return None
    return max(nodes, key=lambda node: node.generation, default=None)
