"""Keeps a request for a model to the fastest ways that can serve it.

Without this, a waiter would take the CPU at once instead of waiting for a GPU, a group would go to the one server that
holds all its copies in main memory, and a GPU would be passed over because the view lacks its release.
"""

from __future__ import annotations

from itertools import islice

import attrs

from ....placement.claiming import fallback_of, looking_full, room_if_idle, room_now
from ....placement.index.view import View
from ....placement.models.ways import Speed
from ....placement.nodes.node_record import NodeRecord
from ....placement.rules.select import Decision
from ....placement.rules.situation import Situation
from .owners import Owners
from .request import ReserveRequest
from .search import REFRESHED, Search


async def at_best_speed(owners: Owners, request: ReserveRequest, *, waits: bool) -> ReserveRequest:
    """Returns the request with the highest speed at which all its copies fit: now, or on idle nodes if it waits.

    It is decided once, because later looks leave out nodes that have refused. One copy that does not wait stays free to
    take a slower way after a refusal. Before a speed is given up, the nodes that only look too full for it are asked.
    """
    read = request.task.as_read()
    has_model = read.model is not None or (read.reading is not None and read.reading.possible_model is not None)
    if not has_model:
        return request

    def has_room(decision: Decision, view: View) -> bool:
        if request.copies == 1:
            return decision.ok or (waits and any(looking_full(decision, view)))
        room = room_if_idle(decision, view, request.copies) if waits else room_now(decision, request.copies, {})
        return request.shape.holds(room)

    asked: set[str] = set()

    def to_ask(decision: Decision, view: View) -> list[NodeRecord]:
        parts = looking_full(decision, view) if request.copies == 1 else room_if_idle(decision, view, request.copies)
        return [part.node for part in islice(parts, REFRESHED) if part.node.node_id not in asked]

    async def has_room_after_asking(search: Search) -> bool:
        if waits or not (nodes := await search.decide(to_ask)):
            return False
        asked.update(node.node_id for node in nodes)
        await owners.refresh(nodes, request.since)
        return await search.decide(has_room)

    # The order of the requirements comes before speed.
    fallback = None
    if request.options.fallbacks:
        fallback = await Search(owners, request).decide(lambda decision, _: fallback_of(decision))
    for speed in (Speed.GPU, Speed.OFFLOAD):
        faster = attrs.evolve(request, task=attrs.evolve(request.task, least_speed=speed))
        search = Search(owners, faster.with_only(fallback))
        if await search.decide(has_room) or await has_room_after_asking(search):
            return faster if waits or request.copies > 1 else request
    return request


def speed_of(situation: Situation) -> Speed:
    """Returns the speed that a waiting request will get, after `at_best_speed`. A model of unknown size gets no GPU."""
    task = situation.task
    if task.demand and task.demand.gpu_count:
        return Speed.GPU
    return Speed.CPU if situation.sized_load is None else task.least_speed
