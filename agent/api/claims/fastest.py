"""Keeps a request for a model to the fastest ways that can serve it.

Without this, a waiter would take the CPU at once instead of waiting for a GPU, and a group would go to the one server
that holds all its copies in main memory.
"""

from __future__ import annotations

import attrs

from ....placement.claiming import looking_full, most_copies, room_if_idle, room_now
from ....placement.index.view import View
from ....placement.models.ways import Speed
from ....placement.rules.select import Decision
from .owners import Owners
from .request import ReserveRequest
from .search import Search


async def at_best_speed(owners: Owners, request: ReserveRequest, *, waits: bool) -> ReserveRequest:
    """Returns the request with the highest speed at which all its copies fit: now, or on idle nodes if it waits.

    It is decided once, because later looks leave out nodes that have refused.
    """
    read = request.task.as_read()
    has_model = read.model is not None or (read.reading is not None and read.reading.possible_model is not None)
    if not has_model or not (waits or request.copies > 1):
        return request

    def has_room(decision: Decision, view: View) -> bool:
        if request.copies == 1:
            return decision.ok or any(looking_full(decision, view))
        room = room_if_idle(decision, view, request.copies) if waits else room_now(decision, request.copies, {})
        return most_copies(room, request.strategy) >= request.copies

    for speed in (Speed.GPU, Speed.OFFLOAD):
        faster = attrs.evolve(request, task=attrs.evolve(request.task, least_speed=speed))
        if await Search(owners, faster).decide(has_room):
            return faster
    return request
