"""Makes a server reachable at its node's address, by a relay if it listens only on loopback."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...errors import ShoalError
from .health_check import (
    address_family,
    find_address_if_bound_to_loopback_only,
    format_address,
    is_local_address,
    locally_reachable_host,
    socket_address,
)
from .loopback_relay import LoopbackRelay
from .member_addresses import AdmittedAddresses

if TYPE_CHECKING:
    from ..claiming.agent_client import JobClient

# When a worker ends, its relay gets this long to deliver what the server has sent.
_CLOSE_SECONDS = 5.0


class WorkerAccess:
    """Opens and closes the relay of one server. `report` gets messages that follow "the worker NAME"."""

    def __init__(self, agent: JobClient, report: Callable[[str], object]) -> None:
        self._agent = agent
        self._report = report
        self._relay: LoopbackRelay | None = None
        self._relay_host = ""
        """The address at which the relay has last listened."""
        self._is_closed = False
        self.error: str = ""
        """Why a server on loopback has no relay, worded to follow "the worker NAME"; otherwise ""."""

    def prepare_check(self, host: str, port: int, *, has_passed: bool) -> str:
        """Opens the relay if the server at `host` needs one. Returns the address to check, or "" if there is none.

        A relayed server is checked directly, because the relay itself accepts every connection. `has_passed` means that
        the latest check at `host` has passed, so that the server needs no relay that it lacks.
        """
        is_local = is_local_address(host)
        relay_host = host if is_local else _local_address_towards(host, port)
        if self._relay is not None and (server_host := self._relay.server_host):
            if relay_host == self._relay_host:
                return server_host
            self._relay.stop_listening()
            has_passed = False
        self.error = ""
        if relay_host and not (has_passed and is_local):
            server_host = find_address_if_bound_to_loopback_only(host, port)
            if server_host and self._try_to_listen(relay_host, port, server_host):
                return server_host
        return locally_reachable_host(host, port)

    def record_refusal(self) -> None:
        """Records that the server has refused a connection. The relay's port closes until the server listens again."""
        if self._relay is not None:
            self._relay.stop_listening()

    def ports_towards_server(self) -> set[int]:
        """Returns the local ports of the relay's connections to the server, each of which continues a client's."""
        return self._relay.ports_towards_server() if self._relay else set()

    def close(self) -> None:
        """Frees the port, and waits a limited time for the open connections to end."""
        self._is_closed = True
        if self._relay is not None:
            self._relay.close(_CLOSE_SECONDS)

    def _try_to_listen(self, host: str, port: int, server_host: str) -> bool:
        try:
            self._relay = self._relay or LoopbackRelay(self._fetch_addresses, self._report_stranger)
            if self._is_closed:  # Another thread has called `close`, perhaps before the relay existed.
                self._relay.close(0)
            self._relay.listen(host, port, server_host)
        except (OSError, ShoalError) as error:
            cause = error.message if isinstance(error, ShoalError) else str(error.strerror).partition(" (")[0]
            self.error = (
                f"listens only on loopback, and shoal cannot open {format_address(host, port)} for other nodes: {cause}"
            )
            if isinstance(error, PermissionError):
                self.error += "; use a port above 1023"
            return False
        self._relay_host = host
        return True

    def _fetch_addresses(self) -> AdmittedAddresses:
        # Dead and departed nodes count too, because their proxies keep running while their agents restart.
        answer = self._agent.call("addresses")
        return AdmittedAddresses(answer["hosts"], answer["networks"])

    def _report_stranger(self, host: str) -> None:
        self._report(f"listens on loopback, so only the cluster's nodes can use it; {host} is refused")


def _local_address_towards(host: str, port: int) -> str:
    """Returns the address of this machine to which a router forwards `host`, or "" if no route leads to `host`."""
    try:
        with socket.socket(address_family(host), socket.SOCK_DGRAM) as probe:
            probe.connect(socket_address(host, port))  # This only looks up the route, and sends nothing.
            return probe.getsockname()[0]
    except OSError:
        return ""
