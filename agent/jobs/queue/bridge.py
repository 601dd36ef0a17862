"""The bridge: what ssh starts for a job command with an id such as `17@alpha`. It passes requests to the queue here."""

from __future__ import annotations

from ...errors import ShoalError
from .. import events
from ..detached.orders import RunnerOpened
from ..detached.runner import greet
from .calls import QueueAnswer, QueueCall
from .client import OwnQueue


def serve() -> int:
    if (order := greet()) is None:
        return 0
    events.send(1, RunnerOpened())
    queue = OwnQueue(order.socket, order.node_id)
    for call in events.messages(0):
        try:
            events.send(1, queue.exchange(call.request) if isinstance(call, QueueCall) else QueueAnswer())
        except ShoalError as error:
            events.send(1, QueueAnswer(error=error.to_wire()))
    return 0
