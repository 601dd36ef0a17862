"""Restricts a request for a model to the fastest run mode that can serve it: on a GPU, offloaded, or on CPUs.

Without this, a waiting request would take the CPU at once instead of waiting for a GPU, a group would go to the one
server that holds all its copies in main memory, and a GPU would be passed over because the local view does not show yet
that it was released.
"""

from __future__ import annotations

from itertools import islice

import attrs

from ...placement.claiming import fallback_of, looking_full, room_if_idle, room_now
from ...placement.index.view import View
from ...placement.models.ways import Speed
from ...placement.nodes.node_record import NodeRecord
from ...placement.rules.select import Decision
from ...placement.rules.situation import Situation
from .owners import Owners
from .request import ReserveRequest
from .search import REFRESHED, Search


async def at_best_speed(owners: Owners, request: ReserveRequest, *, waits: bool) -> ReserveRequest:
    """Returns the request, restricted to the highest speed at which all its copies fit.

    The copies must fit now or, if the request `waits`, once the nodes are idle. The speed is decided only once, because
    later placements leave out nodes that have refused. A non-waiting request for one copy is not restricted, so that it
    can take a slower run mode after a refusal. Before a speed is ruled out, the nodes that look too full for it are
    asked for their current claims.
    """
    read = request.task.as_read()
    has_model = read.model is not None or (read.reading is not None and read.reading.possible_model is not None)
    if not has_model:
        return request

    def fits(decision: Decision, view: View) -> bool:
        if request.copies == 1:
            return decision.ok or (waits and any(looking_full(decision, view)))
        capacity = room_if_idle(decision, view, request.copies) if waits else room_now(decision, request.copies, {})
        return request.shape.holds(capacity)

    asked: set[str] = set()

    def to_ask(decision: Decision, view: View) -> list[NodeRecord]:
        parts = looking_full(decision, view) if request.copies == 1 else room_if_idle(decision, view, request.copies)
        return [part.node for part in islice(parts, REFRESHED) if part.node.node_id not in asked]

    async def fits_after_asking(search: Search) -> bool:
        if waits or not (nodes := await search.decide(to_ask)):
            return False
        asked.update(node.node_id for node in nodes)
        await owners.refresh(nodes, request.since)
        return await search.decide(fits)

    # The caller's order of fallback requirements matters more than speed, so choose the requirement first.
    fallback = None
    if request.options.fallbacks:
        fallback = await Search(owners, request).decide(lambda decision, _: fallback_of(decision))
    for speed in (Speed.GPU, Speed.OFFLOAD):
        faster = attrs.evolve(request, task=attrs.evolve(request.task, least_speed=speed))
        search = Search(owners, faster.with_only(fallback))
        if await search.decide(fits) or await fits_after_asking(search):
            return faster if waits or request.copies > 1 else request
    return request


def speed_of(situation: Situation) -> Speed:
    """Returns the speed that a waiting request will get, after `at_best_speed`. A model of unknown size gets no GPU."""
    task = situation.task
    if task.demand and task.demand.gpu_count:
        return Speed.GPU
    return Speed.CPU if situation.sized_load is None else task.least_speed
