"""Pings the absent machines that may not find this one. Whichever member of the cluster answers is joined.

Only an agent with a key searches. Without one, a stranger that later gets such an address would join the cluster.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING

import trio

from ...gossip.engine.node import Node
from ...gossip.values.address import address_text
from ...gossip.values.effects import Changed, ChangeKind
from ...gossip.values.member import Address, Member
from ..config.addresses import is_non_loopback_ip
from ..config.seed_sources import Seed
from .known_peers import MAX_SOUGHT, PeerMemory
from .peer_rows import PeerRow, PeerState
from .peers_file import addresses_in

if TYPE_CHECKING:
    from ..node.keys.key_manager import KeyManager

# Seconds between two rounds. The pause doubles from the first value, after the start and after each move.
_FIRST_SECONDS, _LONGEST_SECONDS = 2.0, 60.0
# Average number of members that search in one round, so that a large cluster does not flood an address.
_SEARCHERS = 2
# Limit of the addresses of one name that are pinged, for IPv4 and for IPv6. The resolver may list either family first.
_MAX_ADDRESSES = 4

_Resolve = Callable[[Iterable[Seed]], Awaitable[tuple[Mapping[Seed, tuple[Address, ...]], object]]]


class PeerSearch:
    """Searches in rounds, for as long as the agent runs. `seek` pings an address, and `resolve` looks up names."""

    def __init__(
        self, peers: PeerMemory, keys: KeyManager, node: Node, seek: Callable[[Address], None], resolve: _Resolve
    ) -> None:
        self._peers = peers
        self._keys = keys
        self._node = node
        self._seek = seek
        self._resolve = resolve
        self._moved = trio.Event()

    def changed(self, change: Changed, _member: Member | None) -> None:
        if change.what is ChangeKind.ADDRESS and change.node_id == self._node.identity.node_id:
            self._moved.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            self._moved = trio.Event()
            if self._node.address[1]:  # without a port, this agent has no address yet
                await self._search_from(address_text(self._node.address))
            await self._moved.wait()

    async def _search_from(self, here: str) -> None:
        pause, lone_rounds = _FIRST_SECONDS, 0
        while not self._moved.is_set():
            living = {row.address for row in self._peers.rows.values() if row.state is PeerState.ALIVE}
            sought = self._sought(here)
            if random.SystemRandom().random() * len(living) < _SEARCHERS:
                for row, address in sought:
                    if row.address != here and row.address not in living:
                        self._ping(row, address)
            # Names are needed only if both machines have moved. They are looked up in round 1, 2, 4, 8 and so on.
            lone_rounds = 0 if living else lone_rounds + 1
            if lone_rounds.bit_count() == 1:
                await self._ping_names([(row, address) for row, address in sought if row.met_at not in {"", here}])
            with trio.move_on_after(pause):
                await self._moved.wait()
            pause = min(2 * pause, _LONGEST_SECONDS)

    def _sought(self, here: str) -> list[tuple[PeerRow, Address]]:
        """Returns the latest absent machines that may not find this one, with their last addresses."""
        rows: list[PeerRow] = []
        for row in self._peers.rows.values():
            # A machine that has left searches when it starts, or else wants to be left alone.
            finds_us = row.state is PeerState.ALIVE or (row.state is PeerState.LEFT and row.met_at == here)
            if row.address and not finds_us:
                rows.append(row)
        rows.sort(key=lambda row: -row.since)
        return [(row, address) for row in rows[:MAX_SOUGHT] for address in addresses_in([row.address])]

    async def _ping_names(self, sought: list[tuple[PeerRow, Address]]) -> None:
        rows = {(row.name, port): row for row, (host, port) in sought if row.name and is_non_loopback_ip(host)}
        resolved, _ = await self._resolve(rows)
        for name, row in rows.items():
            addresses = resolved.get(name, ())
            ipv4 = [address for address in addresses if ":" not in address[0]]
            ipv6 = [address for address in addresses if ":" in address[0]]
            for address in ipv4[:_MAX_ADDRESSES] + ipv6[:_MAX_ADDRESSES]:
                self._ping(row, address)

    def _ping(self, row: PeerRow, address: Address) -> None:
        for key in self._keys.keys_to_reach(row.keys):
            with self._keys.seal.using(key):
                self._seek(address)
