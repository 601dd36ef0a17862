"""Opens TCP connections to learn what no agent can report: that a firewall blocks a worker, or that a machine is up."""

from __future__ import annotations

import socket

from ..client.values import Worker
from ..jobs.model.spec import host_of_address

# Timeout for connecting to a worker's port. It leaves time to retransmit two lost packets.
_WORKER_CONNECT_TIMEOUT_SECONDS = 4.0
# Timeout for the TCP probe that tests whether a machine is up. With `--stop-first`, a longer timeout would delay
# replacing a worker whose machine has lost power.
_AGENT_CONNECT_TIMEOUT_SECONDS = 2.5


def is_machine_up(node_address: str) -> bool:
    """Returns True if the machine answers on its agent's TCP port. A refused connection counts as an answer."""
    port = int(node_address.rpartition(":")[2])
    try:
        socket.create_connection((host_of_address(node_address), port), _AGENT_CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def worker_port_on_node(worker: Worker, node_address: str) -> int | None:
    """Returns the worker's port if its address is HOST:PORT on its own node, else None.

    No other host is ever probed.
    """
    host, port = host_of_address(worker.handle), worker.handle.rpartition(":")[2]
    if host and host == host_of_address(node_address) and port.isdecimal() and 0 < int(port) < 65536:
        return int(port)
    return None


def probe_worker_port(worker: Worker, node_address: str) -> str:
    """Tries to connect to the worker's port.

    Returns why that failed; "" on success, or if there is no port to probe.
    """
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
