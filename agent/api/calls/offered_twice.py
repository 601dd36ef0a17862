"""Finds the GPUs that two nodes offer, for `doctor`. It asks the nodes, because older releases gossip no uuids."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable

import attrs
import trio

from ....placement.nodes.node_record import NodeRecord
from ....placement.nodes.node_stock import resource_stock_of
from ...cluster.doctor_facts import DoctorFacts
from ...errors import ShoalError
from ...reserving.owner_client import NODE_TIMEOUT_SECONDS, run_concurrently
from ..registry import Request

# Limit of the nodes that are asked. Those that share their host's address with another come first.
_MAX_ASKED = 128


async def with_gpus_offered_twice(request: Request, examine: Callable[[], Awaitable[DoctorFacts]]) -> DoctorFacts:
    """Adds to the facts of `examine`. Both run at once, because a silent node delays each."""
    found: dict[str, list[str]] = {}

    @trio.lowlevel.enable_ki_protection
    async def ask() -> None:
        found.update(await _offered_twice(request))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        try:
            facts = await examine()
        except ShoalError as error:  # the nursery would wrap it
            facts = error
    if isinstance(facts, ShoalError):
        raise facts
    return attrs.evolve(facts, offered_twice=found)


async def _offered_twice(request: Request) -> dict[str, list[str]]:
    """Returns the names of the nodes for each uuid that several offer. Silent nodes are left out."""
    nodes = [
        node for node in request.agent.view if node.state.is_living and node.has_gpus and resource_stock_of(node).gpus
    ]
    hosts = Counter(map(_host, nodes))
    nodes.sort(key=lambda node: -hosts[_host(node)])
    names: defaultdict[str, list[str]] = defaultdict(list)

    async def ask(node: NodeRecord) -> None:
        for row in (await request.api.coordinator.owners.call_node(node.node_id, "gpus", {}, request.caller))["gpus"]:
            # Other ids, such as a PCI address, are the same on many machines.
            if (row["id"] or "").startswith(("GPU-", "MIG-")) and row["state"] != "reserved":
                names[row["id"]].append(node.name)

    if len(nodes) > 1:
        with trio.move_on_after(NODE_TIMEOUT_SECONDS):
            await run_concurrently(nodes[:_MAX_ASKED], ask)
    return {uuid: sorted(offering) for uuid, offering in sorted(names.items()) if len(offering) > 1}


def _host(node: NodeRecord) -> str:
    return node.addr.rpartition(":")[0]
