"""Beacons show the agents on this machine and their GPUs, before gossip does, and across clusters. Linux only.

A beacon is the name of a Unix socket in the abstract namespace (unix(7)), on which nobody listens. It needs no folder
that all users may write, and it ends with its process. So it also tells an agent that hangs from one that has ended.

Any local user can bind any name. That is why beacons are no locks: one of an unknown node only delays an agent's first
grant. Agents in different network namespaces do not see each other's beacons, and rely on gossip alone.
"""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import NamedTuple

from ... import forks

_NAME = re.compile(rb" @shoal-gpu/(\w+)/(\w+)/(\w+)/([01])([01])$", re.MULTILINE)


class Presence(NamedTuple):
    """One GPU of one agent, or its host. `gpu` and `cluster` are keys.

    `has_peer_addresses`: it knows addresses of other nodes.
    """

    gpu: str
    node_id: str
    cluster: str
    is_embedded: bool
    has_peer_addresses: bool

    @property
    def address(self) -> str:
        return f"\0shoal-gpu/{self.gpu}/{self.node_id}/{self.cluster}/{self.is_embedded:d}{self.has_peer_addresses:d}"


class PresenceSockets:
    """The beacons of this agent. `namespace`: where others find them; empty if they could not all be bound."""

    def __init__(self) -> None:
        self._bound: dict[Presence, socket.socket] = {}
        self.namespace: str = ""

    def bind_exactly(self, wanted: AbstractSet[Presence]) -> bool:
        """Makes these the beacons of this agent. Returns True if that is a change."""
        if wanted == self._bound.keys():
            return False
        for beacon in self._bound.keys() - wanted:
            self._bound.pop(beacon).close()
        self.namespace = ""
        with contextlib.suppress(OSError):
            namespace = str(Path("/proc/self/ns/net").readlink())
            for beacon in wanted - self._bound.keys():
                self._bound[beacon] = forks.close_socket_in_children(socket.socket(socket.AF_UNIX))
                self._bound[beacon].bind(beacon.address)
            self.namespace = namespace
        return True

    def list_other_agents(self) -> list[Presence] | None:
        """Returns the beacons of other agents; None if the system does not list them."""
        try:
            names = _NAME.findall(Path("/proc/net/unix").read_bytes())
        except OSError:
            return None
        found = [
            Presence(gpu.decode(), node_id.decode(), cluster.decode(), is_embedded == b"1", joins == b"1")
            for gpu, node_id, cluster, is_embedded, joins in names
        ]
        others = [beacon for beacon in found if beacon not in self._bound]
        return others if len(others) < len(found) else None

    def close(self) -> None:
        self.bind_exactly(frozenset())
