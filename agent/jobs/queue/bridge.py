"""The bridge: a process that forwards requests from another node to the job queue of this node.

A job command with an id such as `17@alpha` starts the bridge on alpha over ssh.
"""

from __future__ import annotations

import os

from ...errors import ShoalError
from ..detached.runner import accept_queue_connection
from ..detached.runner_messages import RunnerOpened
from ..system import events
from .client_messages import KeyedQueueCall, QueueAnswer, QueueCall
from .multi_node.connections import LocalQueue


def serve() -> int:
    """Forwards each request from stdin to a local job queue, and writes the answer to stdout. Returns the exit code."""
    if (open_request := accept_queue_connection()) is None:
        return 0
    events.send_message(1, RunnerOpened())
    for call in events.read_messages(0):
        try:
            if isinstance(call, QueueCall | KeyedQueueCall):
                key = os.path.basename(call.key) if isinstance(call, KeyedQueueCall) else ""
                events.send_message(
                    1, LocalQueue(open_request.socket, open_request.node_id, key).send_raw_request(call.request)
                )
            else:
                events.send_message(1, QueueAnswer())
        except ShoalError as error:
            events.send_message(1, QueueAnswer(error=error.to_wire()))
    return 0
