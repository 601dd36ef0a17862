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
from .known_peers import MAX_SEARCHED_PEERS, PeerStore
from .peer_rows import PeerRow, PeerState
from .peers_file import parse_addresses

if TYPE_CHECKING:
    from ..node.keys.key_manager import KeyManager

# Seconds between two rounds. The pause doubles from the first value, after the start and after each move.
_FIRST_SECONDS, _LONGEST_SECONDS = 2.0, 60.0
# Average number of members that search in one round, so that a large cluster does not flood an address.
_SEARCHERS = 2
# Limit of the addresses of one name that are pinged, for IPv4 and for IPv6. The resolver may list either family first.
_MAX_ADDRESSES = 4

_Resolve = Callable[[Iterable[Seed]], Awaitable[tuple[Mapping[Seed, tuple[Address, ...]], object]]]


class AbsentPeerSearch:
    """Searches in rounds, for as long as the agent runs. `resolve` looks up names."""

    def __init__(
        self, peers: PeerStore, keys: KeyManager, node: Node, ping_address: Callable[[Address], None], resolve: _Resolve
    ) -> None:
        self._peers = peers
        self._keys = keys
        self._node = node
        self._ping_address = ping_address
        self._resolve = resolve
        self._moved = trio.Event()

    def on_member_change(self, change: Changed, _member: Member | None) -> None:
        if change.what is ChangeKind.ADDRESS and change.node_id == self._node.identity.node_id:
            self._moved.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            self._moved = trio.Event()
            if self._node.address[1]:  # without a port, this agent has no address yet
                await self._search_until_address_changes(address_text(self._node.address))
            await self._moved.wait()

    async def _search_until_address_changes(self, own_address: str) -> None:
        pause, lone_rounds = _FIRST_SECONDS, 0
        while not self._moved.is_set():
            living = {row.address for row in self._peers.rows.values() if row.state is PeerState.ALIVE}
            sought = self._peers_to_search(own_address)
            if random.SystemRandom().random() * len(living) < _SEARCHERS:
                for row, address in sought:
                    if row.address != own_address and row.address not in living:
                        self._ping_with_each_key(row, address)
            # Names are needed only if both machines have moved. They are looked up in round 1, 2, 4, 8 and so on.
            lone_rounds = 0 if living else lone_rounds + 1
            if lone_rounds.bit_count() == 1:
                await self._ping_by_hostname(
                    [(row, address) for row, address in sought if row.met_at not in {"", own_address}]
                )
            with trio.move_on_after(pause):
                await self._moved.wait()
            pause = min(2 * pause, _LONGEST_SECONDS)

    def _peers_to_search(self, own_address: str) -> list[tuple[PeerRow, Address]]:
        """Returns the latest absent machines that may not find this one, with their last addresses."""
        rows: list[PeerRow] = []
        for row in self._peers.rows.values():
            # A machine that has left searches when it starts, or else wants to be left alone.
            finds_us = row.state is PeerState.ALIVE or (row.state is PeerState.LEFT and row.met_at == own_address)
            if row.address and not finds_us:
                rows.append(row)
        rows.sort(key=lambda row: -row.since)
        return [(row, address) for row in rows[:MAX_SEARCHED_PEERS] for address in parse_addresses([row.address])]

    async def _ping_by_hostname(self, peers: list[tuple[PeerRow, Address]]) -> None:
        rows = {(row.name, port): row for row, (host, port) in peers if row.name and is_non_loopback_ip(host)}
        resolved, _ = await self._resolve(rows)
        for name, row in rows.items():
            addresses = resolved.get(name, ())
            ipv4 = [address for address in addresses if ":" not in address[0]]
            ipv6 = [address for address in addresses if ":" in address[0]]
            for address in ipv4[:_MAX_ADDRESSES] + ipv6[:_MAX_ADDRESSES]:
                self._ping_with_each_key(row, address)

    def _ping_with_each_key(self, row: PeerRow, address: Address) -> None:
        for key in self._keys.key_ids_for_absent_node(row.keys):
            with self._keys.seal.using(key):
                self._ping_address(address)
