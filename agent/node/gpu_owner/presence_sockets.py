"""Lets the agents on one Linux machine discover each other and their GPUs, sooner than gossip and across clusters.

A *presence socket* is a Unix socket in the abstract namespace (unix(7)) that is bound, but never listened on. Its name
carries the information. Such a socket needs no world-writable directory, and disappears when its process exits. So it
also distinguishes an agent that hangs from an agent that has exited.

Any local user can bind any name, so presence sockets are not used as locks. A socket that names an unknown node only
delays an agent's first grant. Agents in different network namespaces cannot see each other's presence sockets, and rely
on gossip alone.
"""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import NamedTuple

from ... import forks

_SOCKET_NAME_PATTERN = re.compile(rb" @shoal-gpu/(\w+)/(\w+)/(\w+)/([01])([01])$", re.MULTILINE)


class PresenceAnnouncement(NamedTuple):
    """The facts that an agent encodes in the name of an abstract Unix socket, for other local agents to read."""

    gpu: str
    """A hash that identifies one of the agent's GPUs, or the agent's host if the socket is not about a GPU."""
    node_id: str
    cluster: str
    """A hash that identifies the agent's cluster."""
    is_embedded: bool
    has_peer_addresses: bool

    @property
    def socket_address(self) -> str:
        return f"\0shoal-gpu/{self.gpu}/{self.node_id}/{self.cluster}/{self.is_embedded:d}{self.has_peer_addresses:d}"


class PresenceSockets:
    """The abstract Unix sockets whose names announce this agent and its GPUs to other agents on the machine.

    `namespace` is the network namespace in which the sockets are visible, or "" if any of them could not be bound.
    """

    def __init__(self) -> None:
        self._bound: dict[PresenceAnnouncement, socket.socket] = {}
        self.namespace: str = ""

    def set_bound_sockets(self, wanted: AbstractSet[PresenceAnnouncement]) -> bool:
        """Binds a socket for each item of `wanted`, and closes all other sockets. Returns True if that is a change."""
        if wanted == self._bound.keys():
            return False
        for presence in self._bound.keys() - wanted:
            self._bound.pop(presence).close()
        self.namespace = ""
        with contextlib.suppress(OSError):
            namespace = str(Path("/proc/self/ns/net").readlink())
            for presence in wanted - self._bound.keys():
                self._bound[presence] = forks.close_socket_in_children(socket.socket(socket.AF_UNIX))
                self._bound[presence].bind(presence.socket_address)
            self.namespace = namespace
        return True

    def list_other_agents(self) -> list[PresenceAnnouncement] | None:
        """Finds the other agents on this machine by reading the names of their Unix sockets from /proc/net/unix.

        Returns None if that file is unreadable or unreliable.
        """
        try:
            names = _SOCKET_NAME_PATTERN.findall(Path("/proc/net/unix").read_bytes())
        except OSError:
            return None
        listed = [
            PresenceAnnouncement(
                gpu.decode(), node_id.decode(), cluster.decode(), is_embedded == b"1", has_peers == b"1"
            )
            for gpu, node_id, cluster, is_embedded, has_peers in names
        ]
        others = [presence for presence in listed if presence not in self._bound]
        # Sanity check: /proc/net/unix must list this agent's own sockets too. If none is listed, distrust the file.
        return others if len(others) < len(listed) else None

    def close(self) -> None:
        self.set_bound_sockets(frozenset())
