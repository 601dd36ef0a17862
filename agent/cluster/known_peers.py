"""Stores the addresses of members, so that a cluster that went down completely starts again without seeds.

It also reports nodes that answered in the agent's previous run and have not been seen since. Gossip cannot do that:
after a power failure of all machines, a node that does not return is in no member table. And a node of which others
tell only that it is gone is no member here.

A member that has been dead for a day leaves the view, and is missed too, until a week after its death. Its name and
time of death are stored, so that a restart neither ends nor extends that week.

A node is no longer missed when it returns, or when gossip brings the tombstone that `forget` has made at any node.

`daemon/parts` runs it; `status`, the metrics, the doctor and the `forget` call use its list of missed nodes.
"""

import time
from collections.abc import Callable, Iterable, Iterator

import attrs
import trio

from ...capabilities.values.checks import of_kind
from ...gossip.engine.node import Node
from ...gossip.values.address import address_text
from ...gossip.values.member import Address
from ...placement.index.view import View
from ...placement.nodes.naming import is_id_prefix
from ..config.addresses import NoAddress, advertised_address
from ..config.node_name import is_name
from ..errors import StateUnusable
from ..log import Log
from ..node.state.directory import StateDirectory, load_checked
from .key_holders import ABSENT_SECONDS, MAX_HOLDERS, KeyHolders, is_node_id, stored_entries

log: Log = Log("shoal.agent")

PEERS = "peers"
_DEAD = "dead"
# Seconds between two writes. Members change slowly, and any valid address is enough.
SAVE_SECONDS = 60.0
# Seconds before the first write. Most members appear right after the start, and the agent may be stopped soon. The
# pause then doubles up to `SAVE_SECONDS`.
FIRST_SAVE_SECONDS = 2.0
# Seconds before a node is reported as missing. After a power failure, machines can start minutes apart.
MISSED_SECONDS = 60.0


@attrs.frozen
class KnownPeer:
    """The node that answered at an address. Id and name are empty if an older agent did not store them."""

    address: str
    node_id: str = ""
    name: str = ""
    died_at: int | None = None
    """Unix time of the node's death, once this agent has known it as dead for a day."""

    def to_map(self) -> dict[str, object]:
        return attrs.asdict(self, filter=lambda _, value: value is not None)

    @property
    def gossip_address(self) -> Address | None:
        return next(iter(_addresses([self.address])), None)


def remembered(state: StateDirectory | None) -> tuple[Address, ...]:
    """Returns the addresses that an earlier run stored. Skips invalid addresses."""
    return tuple(_addresses(_stored(state)))


def _stored(state: StateDirectory | None) -> list[object]:
    return load_checked(state, PEERS, lambda value: of_kind(value, PEERS, "a list", list)) or []


def _addresses(stored: Iterable[object]) -> Iterable[Address]:
    for item in stored:
        try:
            address = advertised_address(item)
        except NoAddress:
            continue
        if address is not None:
            yield address


def _peers_by_address(stored: Iterable[object]) -> Iterator[tuple[str, KnownPeer]]:
    """Yields the node at each address. The names are stored after the addresses, where older agents ignore them."""
    for address, row in stored_entries(stored):
        match row:
            case [str(node_id), str(name), *_] if is_node_id(node_id):
                yield address, KnownPeer(address, node_id, name if is_name(name) else "")
            case _:
                pass


def _dead_by_id(stored: Iterable[object]) -> Iterator[tuple[str, KnownPeer]]:
    for node_id, row in stored_entries(table for name, table in stored_entries(stored) if name == _DEAD):
        match row:
            case [str(address), str(name), int(died_at), *_] if is_node_id(node_id) and is_name(name):
                yield node_id, KnownPeer(address, node_id, name, died_at)
            case _:
                pass


class PeerMemory:
    """Stores the members' addresses when they change. While no member is known, the stored addresses are kept."""

    def __init__(self, state: StateDirectory, here: Address, node: Node, view: Callable[[], View]) -> None:
        self._state = state
        self._here = here
        self._node = node
        self._view = view
        stored = _stored(state)
        self._before = dict(_peers_by_address(stored))
        self._dead = dict(_dead_by_id(stored))
        self._members = {peer.node_id: peer for peer in self._before.values()}
        """The lasting nodes at the last look, by id. A tombstone has no name."""
        self.holders: KeyHolders = KeyHolders(stored, view, self._forgotten, self._deaths)
        self._saved: list[object] = []
        self._saving = False

    def missed(self) -> tuple[KnownPeer, ...]:
        """Returns the nodes that died over a day ago or answered in an earlier run, and are not members now."""
        self._drop_forgotten()
        view = self._view()
        addresses = map(address_text, self._node.missing_addresses())
        peers = dict.fromkeys([*(self._before.get(each, KnownPeer(each)) for each in addresses), *self._heard_gone()])
        deaths, oldest = self._deaths(), time.time() - ABSENT_SECONDS
        found = [peer for peer in peers if peer.node_id not in deaths]
        if dead := [self._dead[node_id] for node_id, died_at in deaths.items() if died_at > oldest]:
            names = {record.name for record in view.records}  # a reinstalled machine has its name with a new id
            found += [peer for peer in dead if peer.name not in names]
        return tuple(peer for peer in found if not peer.node_id or view.get(peer.node_id) is None)

    def _deaths(self) -> dict[str, int]:
        """Updates the nodes that have been dead for over a day, and returns their times of death by id."""
        tombstones = {node_id.hex(): ended_at for node_id, ended_at in self._node.long_dead().items()}
        view, forgotten, now = self._view(), self._forgotten(), time.time()
        for node_id, ended_at in tombstones.items():
            if (peer := self._members.pop(node_id, None)) and node_id not in self._dead:
                self._dead[node_id] = attrs.evolve(peer, died_at=int(now - (trio.current_time() - ended_at)))
        # After a restart, gossip looks for an address for another week. That must not make the node missed again.
        sought = set(map(address_text, self._node.missing_addresses()))
        for node_id, peer in list(self._dead.items()):
            has_returned = node_id in view and node_id not in tombstones
            is_over = now - (peer.died_at or 0) >= ABSENT_SECONDS and peer.address not in sought
            if has_returned or is_over or node_id in forgotten:
                del self._dead[node_id]
        return {node_id: peer.died_at or 0 for node_id, peer in self._dead.items()}

    def _heard_gone(self) -> list[KnownPeer]:
        """Returns the earlier peers of which others say that they are gone, unless a member has their address now."""
        gone = {node_id.hex() for node_id in self._node.heard_gone()}
        peers = [peer for peer in self._before.values() if peer.node_id in gone] if gone else []
        taken = {record.addr for record in self._view().records} if peers else ()
        return [peer for peer in peers if peer.address not in taken]

    def forget(self, wanted: str) -> KnownPeer | None:
        """Stops looking for the missing node with this name, address or id prefix. Returns None when there is none."""
        for peer in self.missed():
            if is_id_prefix(wanted, peer.node_id) or wanted in {peer.address, peer.name}:
                self.holders.forget(peer.node_id)
                self._drop(peer)
                self._save(self._rows())
                return peer
        if (node_id := self.holders.forget(wanted)) is not None:
            self._save(self._rows())
            return KnownPeer("", node_id, wanted)
        return None

    def _drop(self, peer: KnownPeer) -> None:
        if (address := peer.gossip_address) is not None:
            self._node.forget_address(address)
        self._before = {at: each for at, each in self._before.items() if each.node_id != peer.node_id}
        self._dead.pop(peer.node_id, None)

    def _drop_forgotten(self) -> None:
        """Drops the earlier peers on which `forget` was called at any node."""
        if forgotten := self._forgotten():
            for peer in [peer for peer in self._before.values() if peer.node_id in forgotten]:
                self._drop(peer)

    def _forgotten(self) -> set[str]:
        return {node_id.hex() for node_id in self._node.forgotten()}

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        pause = FIRST_SAVE_SECONDS
        while True:
            await trio.sleep(pause)
            pause = min(2 * pause, SAVE_SECONDS)
            if rows := self._unsaved_rows():
                self._saving = True
                await trio.to_thread.run_sync(self._save, rows)
                self._saving = False

    def save(self) -> None:
        """Stores the addresses at once, unless a write is running."""
        if not self._saving and (rows := self._unsaved_rows()):
            self._save(rows)

    def _rows(self) -> list[object]:
        """Returns the content of the peers file: the addresses, the node at each address, key ids, and dead nodes."""
        self._drop_forgotten()
        answered = (address_text(address) for address in self._node.snapshot() if address != self._here)
        records = self._view().records
        by_address = {record.addr: record for record in records if not record.is_transient}
        transient = {record.addr for record in records if record.is_transient} - by_address.keys()
        addresses = sorted({*answered, *(peer.address for peer in self._heard_gone())} - transient)
        dead = [self._dead[node_id] for node_id in sorted(self._deaths())]
        members = (KnownPeer(each.addr or "", each.node_id, each.name) for each in records if not each.is_transient)
        self._members = {peer.node_id: peer for peer in (*self._before.values(), *members)}
        earlier = self._before | {peer.address: peer for peer in dead}
        names: dict[str, list[str]] = {}
        for address in addresses:
            if record := by_address.get(address):
                names[address] = [record.node_id, record.name]
            elif before := earlier.get(address):
                names[address] = [before.node_id, before.name]
        # An agent that is stopped at once may know the keys of members that have not answered it yet.
        tables = self.holders.rows()
        if dead:
            tables.append(
                {_DEAD: {peer.node_id: [peer.address, peer.name, peer.died_at] for peer in dead[:MAX_HOLDERS]}}
            )
        return [*addresses, names, *tables] if addresses or tables else []

    def _unsaved_rows(self) -> list[object]:
        rows = self._rows()
        return rows if rows != self._saved else []

    def _save(self, rows: list[object]) -> None:
        try:
            self._state.save(PEERS, rows)
        except StateUnusable as error:
            log.warning("state.not_stored", error=error.message)
        else:
            self._saved = rows
