"""The bridge: what ssh starts for a job command with an id such as `17@alpha`. It passes requests to the queue here."""

from __future__ import annotations

import os

from ...errors import ShoalError
from ..detached.runner import greet
from ..detached.runner_messages import RunnerOpened
from ..system import events
from .client_messages import KeyedCall, QueueAnswer, QueueCall
from .multi_node.connections import OwnQueue


def serve() -> int:
    if (order := greet()) is None:
        return 0
    events.send(1, RunnerOpened())
    for call in events.messages(0):
        try:
            if isinstance(call, QueueCall | KeyedCall):
                key = os.path.basename(call.key) if isinstance(call, KeyedCall) else ""
                events.send(1, OwnQueue(order.socket, order.node_id, key).exchange(call.request))
            else:
                events.send(1, QueueAnswer())
        except ShoalError as error:
            events.send(1, QueueAnswer(error=error.to_wire()))
    return 0
