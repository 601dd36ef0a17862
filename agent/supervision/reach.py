"""Dials a worker as a caller would. Its own node checks only the server, and so cannot see a firewall."""

from __future__ import annotations

import socket

from ..client.values import Worker
from ..jobs.job import host_of

# Limit in seconds of one connection. It allows two lost packets.
_DIAL_SECONDS = 4.0


def own_port(worker: Worker, node_address: str) -> int | None:
    """Returns the port of a handle that is HOST:PORT of the worker's own node. No other handle is ever dialled."""
    host, port = host_of(worker.handle), worker.handle.rpartition(":")[2]
    if host and host == host_of(node_address) and port.isdecimal() and 0 < int(port) < 65536:
        return int(port)
    return None


def why_unreachable(worker: Worker, node_address: str) -> str:
    """Returns why this node cannot connect to the worker's `own_port`, or ""."""
    if (port := own_port(worker, node_address)) is None:
        return ""
    try:
        socket.create_connection((host_of(node_address), port), _DIAL_SECONDS).close()
    except OSError as error:
        return (
            f"cannot be reached at {worker.handle} ({error.strerror or 'no answer'});"
            f" probably a firewall blocks TCP port {port} of {worker.node}"
        )
    return ""
