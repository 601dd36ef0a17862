"""The bridge: what ssh starts for a job command with an id such as `17@alpha`. It passes requests to the queue here."""

from __future__ import annotations

import os

from ...errors import ShoalError
from ..detached.runner import accept_link
from ..detached.runner_messages import RunnerOpened
from ..system import events
from .client_messages import KeyedQueueCall, QueueAnswer, QueueCall
from .multi_node.connections import LocalQueue


def serve() -> int:
    if (order := accept_link()) is None:
        return 0
    events.send_message(1, RunnerOpened())
    for call in events.read_messages(0):
        try:
            if isinstance(call, QueueCall | KeyedQueueCall):
                key = os.path.basename(call.key) if isinstance(call, KeyedQueueCall) else ""
                events.send_message(1, LocalQueue(order.socket, order.node_id, key).send_raw_request(call.request))
            else:
                events.send_message(1, QueueAnswer())
        except ShoalError as error:
            events.send_message(1, QueueAnswer(error=error.to_wire()))
    return 0
