"""Dials another machine, to learn what its agent cannot tell: that a firewall hides a worker, or that it is up."""

from __future__ import annotations

import socket

from ..client.values import Worker
from ..jobs.model.spec import host_of_address

# Limit in seconds of one connection. It allows two lost packets.
_WORKER_CONNECT_TIMEOUT_SECONDS = 4.0
# Limit in seconds of a dial of an agent's port. After a power loss, a `stop_first` successor starts that much later.
_AGENT_CONNECT_TIMEOUT_SECONDS = 2.5


def is_machine_up(node_address: str) -> bool:
    """Returns True if the agent's port refuses a connection, or accepts it, as the port of a hung agent does."""
    port = int(node_address.rpartition(":")[2])
    try:
        socket.create_connection((host_of_address(node_address), port), _AGENT_CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def worker_port_on_node(worker: Worker, node_address: str) -> int | None:
    """Returns the port of a handle that is HOST:PORT of the worker's own node. No other handle is ever dialled."""
    host, port = host_of_address(worker.handle), worker.handle.rpartition(":")[2]
    if host and host == host_of_address(node_address) and port.isdecimal() and 0 < int(port) < 65536:
        return int(port)
    return None


def probe_worker_port(worker: Worker, node_address: str) -> str:
    """Returns why this node cannot connect to the worker's `worker_port_on_node`, or ""."""
    if (port := worker_port_on_node(worker, node_address)) is None:
        return ""
    try:
        socket.create_connection((host_of_address(node_address), port), _WORKER_CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return (
            f"cannot be reached at {worker.handle} ({error.strerror or 'no answer'});"
            f" probably a firewall blocks TCP port {port} of {worker.node}"
        )
    return ""
