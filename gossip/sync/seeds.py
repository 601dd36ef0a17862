"""Keeps the addresses at which this node looks for its cluster, and keeps pinging those where it knows no peer.

There are two kinds, and `join` asks both:

- Seeds come from the configuration. They are resolved before each use, because a name can move to another machine.
- Remembered addresses answered in an earlier run. With them, a cluster that went down completely starts without seeds.

One answer completes the join, but nodes at the other addresses may have formed a separate cluster. So a node that has
joined keeps searching. At most once a retry interval, `engine/periodic_tasks` calls `SeedSearch.resolve_seeds`, which
pings one lost address. A seed is lost while no living member has its address. A remembered address is lost while no
entry of the member table has it; after `forget_after`, a week by default, the node gives it up.

For example, a node remembers A and B, and only A answers. The node joins through A, and drops A from the remembered
addresses at the next `prune`. It keeps pinging B. If B starts a day later, B answers a ping, and the two clusters
merge.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..membership.unknown_senders import UnknownSenderVerifier
from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..values.effects import ResolveSeeds
from ..values.member import Address, State

# Limits how many addresses of dead or missing nodes are saved for the next start: this many, or as many as there are
# live peers if that is more. A few suffice to find the cluster again, and each dead one slows down the next join.
_MIN_LOST_ADDRESS_SLOTS = 8


class RememberedAddresses:
    """The peer addresses that an earlier run has stored, and those that this run should store for the next."""

    def __init__(self, core: NodeCore, addresses: Iterable[Address]) -> None:
        self._core = core
        self.addresses: list[Address] = list(addresses)
        """The peer addresses from the earlier run that this node still tries. `forget` and `prune` remove some."""
        self._answered_before = frozenset(self.addresses)
        self._first_pruned_at: float | None = None
        """The time of the first `prune` call. The saved addresses expire `Settings.forget_after` seconds later."""

    def addresses_not_in_table(self) -> list[Address]:
        """Returns the addresses saved by an earlier run that no entry of the member table has, not even a dead one."""
        if not self.addresses:
            return []
        known = {entry.status.address for entry in self._core.table}
        return [address for address in self.addresses if address not in known]

    def forget(self, address: Address) -> bool:
        """Forgets an address of an earlier run. Returns False when it was not remembered."""
        was_remembered = address in self.addresses
        self.addresses = [other for other in self.addresses if other != address]
        return was_remembered

    def prune(self, now: float) -> None:
        """Drops the saved addresses that the member table now has. Drops all once `forget_after` has passed."""
        if self._first_pruned_at is None:
            self._first_pruned_at = now
        if now - self._first_pruned_at >= self._core.settings.forget_after:
            self.addresses = []
        else:
            self.addresses = self.addresses_not_in_table()

    def addresses_to_store(self) -> tuple[Address, ...]:
        """Returns the peer addresses for the next run: alive and suspect members, then recently dead or missing ones.

        Only addresses that have replied to this node are included. Any other may be forged, and would be retried
        forever.
        """
        table = self._core.table
        living = [entry.status.address for entry in table.entries(table.living) if self._has_answered(entry)]
        lasting = (entry for entry in table.entries(table.gone) if not entry.is_transient)
        dead = [entry for entry in lasting if entry.state is State.DEAD and self._has_answered(entry)]
        dead.sort(key=lambda entry: -entry.ended_at)
        lost = [*(entry.status.address for entry in dead), *self.addresses_not_in_table()]
        addresses = dict.fromkeys(living + lost[: max(_MIN_LOST_ADDRESS_SLOTS, len(living))])
        return tuple(address for address in addresses if address is not None)

    def _has_answered(self, entry: MemberEntry) -> bool:
        """Returns True if the member has replied at its advertised address, in this run or an earlier one."""
        address = entry.status.address
        return address is not None and (entry.reached_address == address or address in self._answered_before)


class SeedSearch:
    """Keeps pinging seeds and earlier peers that are missing (lost), so that separate clusters find each other.

    A seed is lost if no alive or suspect member has its address. An address remembered from an earlier run is lost if
    no entry of the member table has it.

    Each step has two halves: `resolve_seeds` asks the caller to resolve the seeds, and `ping_lost_address` runs when
    the addresses arrive.
    """

    def __init__(self, core: NodeCore, remembered: RememberedAddresses, unknown_senders: UnknownSenderVerifier) -> None:
        self._core = core
        self.remembered: RememberedAddresses = remembered
        self._unknown_senders = unknown_senders
        self.seeds: list[Address] = []
        """The addresses that the seeds had when they were last resolved, without the address of this node."""
        self.is_resolving: bool = False
        """True if the pending lookup of the seeds' addresses is for this periodic search, and not for a join."""
        self._has_seeds = False
        """True once `Node.join` was called, which shows that seeds are configured, even if none of them resolves."""

    def count_addresses_without_peer(self) -> int:
        """Counts the seeds and saved peer addresses at which this node has not found a peer.

        Returns at least 1 if there are seeds. That minimum keeps the search going, because a seed's host name may
        resolve to another machine by now.
        """
        return max(len(self._addresses_without_peer()), int(self._has_seeds))

    def resolve_seeds(self) -> None:
        """Asks the caller to look up the seeds' host names again. `ping_lost_address` runs when the result arrives."""
        self.is_resolving = True
        self._core.emit(ResolveSeeds())

    def on_join_command(self) -> None:
        """Records that `Node.join` was called, so that the next resolved seed addresses are used for joining.

        That cancels a pending ping to a missing seed, which is needless because the join contacts all seeds.
        """
        self.is_resolving = False
        self._has_seeds = True

    def set_seeds(self, resolved: Iterable[Address]) -> None:
        self.seeds = [address for address in dict.fromkeys(resolved) if address != self._core.address]

    def ping_lost_address(self, now: float) -> None:
        """Pings one random seed or saved peer address at which this node has not found a peer."""
        self.is_resolving = False
        if lost := self._addresses_without_peer():
            self._unknown_senders.ping_address(self._core.rng.choice(lost), now)

    def _addresses_without_peer(self) -> list[Address]:
        """Returns the addresses at which this node expects a peer, but has none.

        A seed's address counts unless an alive or suspect member has it. An address saved by an earlier run counts
        unless any table entry has it.
        """
        living = {entry.status.address for entry in self._core.table if entry.is_living}
        seeds = [address for address in self.seeds if address not in living]
        return list(dict.fromkeys(seeds + self.remembered.addresses_not_in_table()))
