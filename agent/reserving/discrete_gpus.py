"""Keeps a waiting request off integrated graphics, as long as a real (discrete) GPU could serve it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from ...placement.claim_planning import capacity_if_idle, chosen_fallback
from ...placement.fallbacks import change_task_and_fallbacks, choose_decision_to_wait_for
from ...placement.nodes.node_record import NodeRecord
from ...placement.nodes.node_stock import resource_stock_of
from ...placement.placing import with_graphics_avoidance_decided
from ...placement.real_gpu_wait import (
    fits_beside_workers,
    idle_capacity,
    may_get_integrated_graphics,
    require_real_gpus,
    worker_claim_ids,
)
from ..callers.caller import Caller
from ..errors import ShoalError
from .owner_client import OwnerClient, run_concurrently
from .request import ReserveRequest
from .search import NODES_PER_REFRESH_ROUND, ClaimSearch

# The key under which a node's record caches the numbers of the GPUs that workers hold on that node.
_WORKER_GPUS_CACHE_KEY = "the GPUs of workers"


async def allow_integrated_if_too_few_gpus(node_client: OwnerClient, request: ReserveRequest) -> ReserveRequest:
    """Lets a request for several claims use integrated graphics, if there are too few discrete GPUs for all of them."""
    shape = request.shape
    avoids = [request.task.avoids_graphics, *request.fallbacks_avoid_graphics.values()]
    if shape.copies == 1 or not any(avoids):
        return request
    fits = await ClaimSearch(node_client, request).place_each_requirement(
        lambda decisions, view: [shape.fits_in(capacity_if_idle(each, view, shape.copies)) for each in decisions]
    )
    own, *others = (avoided and is_enough for avoided, is_enough in zip(avoids, fits, strict=True))
    task = attrs.evolve(request.task, avoids_graphics=own)
    return attrs.evolve(request, task=task, fallbacks_avoid_graphics=dict(enumerate(others)))


async def restrict_to_discrete_gpus(
    node_client: OwnerClient, request: ReserveRequest, wait_for_discovery: Callable[[], Awaitable[None]]
) -> ReserveRequest:
    """Returns the request to put in the wait queue, restricted to discrete GPUs if discrete GPUs could serve it.

    Otherwise the request is returned unchanged. `wait_for_discovery` is awaited first, to give an agent that has just
    restarted time to learn which nodes have discrete GPUs.
    """
    if not request.named_node and _may_get_integrated_gpu(node_client, request):
        await wait_for_discovery()
    return _without_integrated_gpus(request) if await _should_exclude_integrated_gpus(node_client, request) else request


def _may_get_integrated_gpu(node_client: OwnerClient, request: ReserveRequest) -> bool:
    return may_get_integrated_graphics(node_client.agent.view, request.task, request.options.fallbacks)


def _without_integrated_gpus(request: ReserveRequest) -> ReserveRequest:
    if request.excludes_integrated_gpus:
        return request
    task, options = change_task_and_fallbacks(request.task, request.options, require_real_gpus)
    return attrs.evolve(request, task=task, options=options, excludes_integrated_gpus=True)


async def is_gpu_choice_outdated(node_client: OwnerClient, request: ReserveRequest) -> bool:
    """Returns True if the cluster has changed so that a waiting request's choice of GPU type is out of date.

    Whether the request may use integrated graphics was decided when the request was built, and depends on whether
    discrete GPUs could serve it. That can change: a node with such GPUs may be closed to new work (cordoned), or a
    long-running worker may take the last such GPU.
    """
    task = with_graphics_avoidance_decided(
        node_client.agent.view, request.task, request.policy, request.options, node_client.agent.now()
    )
    rebuilt_request = await allow_integrated_if_too_few_gpus(node_client, attrs.evolve(request, task=task))
    if rebuilt_request.task != request.task and not request.excludes_integrated_gpus:
        return True
    return await _should_exclude_integrated_gpus(node_client, request) != request.excludes_integrated_gpus


async def _should_exclude_integrated_gpus(node_client: OwnerClient, request: ReserveRequest) -> bool:
    if request.named_node or not (request.excludes_integrated_gpus or _may_get_integrated_gpu(node_client, request)):
        return False
    # A request may list fallbacks, which are alternative requirements in order of preference. It waits for only one of
    # its requirements, so check only that one. Otherwise, discrete GPUs that match a less preferred requirement could
    # make the request skip a more preferred one.
    if request.options.fallbacks:
        awaited = await ClaimSearch(node_client, request).place_each_requirement(
            partial(choose_decision_to_wait_for, shape=request.shape)
        )
        request = request.with_single_requirement(chosen_fallback(awaited))
    copies = request.copies
    idle = await ClaimSearch(node_client, _without_integrated_gpus(request)).place_task(
        lambda decision, view: idle_capacity(decision, view, copies)
    )
    # Long-running workers keep their GPUs, but gossip does not say which GPUs those are. First assume the worst: on a
    # node with workers, they hold every GPU. Ask the nodes for details only if the request then does not fit.
    serving = [part.node for part in idle if worker_claim_ids(part.node)]
    held = {node.node_id: [gpu.number for gpu in resource_stock_of(node).gpus] for node in serving}
    if fits_beside_workers(idle, held, request.shape):
        return True
    asked = serving[:NODES_PER_REFRESH_ROUND]
    told = await run_concurrently(asked, lambda node: _gpus_held_by_workers(node_client, node, request.caller))
    held |= {node.node_id: gpus for node, gpus in zip(asked, told, strict=True) if not isinstance(gpus, ShoalError)}
    return fits_beside_workers(idle, held, request.shape)


async def _gpus_held_by_workers(node_client: OwnerClient, node: NodeRecord, caller: Caller) -> list[int]:
    """Asks a node which of its GPUs are held by workers. The answer is cached until the node's gossip changes."""
    if _WORKER_GPUS_CACHE_KEY not in node.derived:
        rows, of_workers = (
            (await node_client.call_node(node.node_id, "claims", {}, caller))["claims"],
            worker_claim_ids(node),
        )
        node.derived[_WORKER_GPUS_CACHE_KEY] = [
            number for row in rows if row["claim_id"] in of_workers for number in row["gpus"]
        ]
    return node.derived[_WORKER_GPUS_CACHE_KEY]
