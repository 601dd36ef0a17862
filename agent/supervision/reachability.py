"""Opens TCP connections to learn what no agent can report: that a worker is out of reach, or that a machine is up."""

from __future__ import annotations

import contextlib
import socket

from ..client.values import Worker
from ..jobs.model.spec import host_of_address

# Timeout for connecting to a worker's port. It leaves time to retransmit two lost packets.
_WORKER_CONNECT_TIMEOUT_SECONDS = 4.0
# Seconds to wait for a relay's refusal. The relay accepts each connection, and asks its agent about an unknown address.
_REFUSAL_TIMEOUT_SECONDS = 1.5
# The beginning of the description of a worker that is reached, but refuses this machine.
RESETS_CONNECTIONS = "resets connections"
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
        with socket.create_connection((host_of_address(node_address), port), _WORKER_CONNECT_TIMEOUT_SECONDS) as probe:
            _wait_for_close(probe)
    except ConnectionResetError:
        return (
            f"{RESETS_CONNECTIONS} at {worker.handle}; if it listens on loopback, its relay on {worker.node}"
            " does not know this machine's address as a member's"
        )
    except OSError as error:
        return (
            f"cannot be reached at {worker.handle} ({error.strerror or 'no answer'});"
            f" probably a firewall blocks TCP port {port} of {worker.node}"
        )
    return ""


def _wait_for_close(connection: socket.socket) -> None:
    """Ends an unused connection. Raises ConnectionResetError if the other side resets it, as a relay does to refuse."""
    with contextlib.suppress(OSError):  # If the reset has come already, the read reports it.
        connection.shutdown(socket.SHUT_WR)
    connection.settimeout(_REFUSAL_TIMEOUT_SECONDS)
    with contextlib.suppress(TimeoutError):
        connection.recv(1)
