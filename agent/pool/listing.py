"""Reads a pool's members and holders from a listing, and finds the best holder and the successor of each slot."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from ..client.values import Worker
from ..protocol.worker_labels import (
    COUNT,
    EPOCH,
    FOLLOWS,
    HEALTH,
    IN_MINORITY,
    LEAVING,
    MEMBER,
    MINORITY_SIZE,
    REPLACES,
    ROOM,
    SLOT,
    WANTS,
    WARM,
    get_int_label,
    get_text_label,
)

NO_HANDLE = "-"
"""The handle of a holder that has not called `ready` yet."""


class SlotHolder(NamedTuple):
    """A listed hosting of a slot. `member` is the instance of its member."""

    worker: Worker
    slot: int
    epoch: int
    member: str

    @property
    def is_serving(self) -> bool:
        # The state of a holder on a suspect node does not show whether it was ready, but its handle does.
        return self.worker.handle != NO_HANDLE and self.worker.state != "starting"

    @property
    def replaces(self) -> int:
        """For a successor that is not ready yet: the epoch of the old holder. Otherwise 0."""
        return get_int_label(self.worker.labels, REPLACES)

    @property
    def has_asked(self) -> bool:
        """Whether this is a successor that has asked the old holder to stop."""
        return WANTS in self.worker.labels


class PoolListing:
    """The members and holders of one user's pool of `slots` slots, as one node sees them.

    `stuck` has the epochs of the holders that have been starting for too long.
    """

    def __init__(
        self, slots: int, supervisors: Sequence[Worker], workers: Iterable[Worker], stuck: Collection[int] = ()
    ) -> None:
        self.slots: int = slots
        self.members: dict[str, Worker] = {
            member.instance: member
            for member in supervisors
            if ROOM in member.labels and get_int_label(member.labels, COUNT) == slots
        }
        self.leaving: set[str] = {instance for instance, member in self.members.items() if LEAVING in member.labels}
        self.has_old_member: bool = any(WARM not in member.labels for member in self.members.values())
        """Whether a member runs 0.19. All then follow its rules, because they must agree on who takes a slot."""
        self.holders: list[SlotHolder] = self._read_holders(supervisors, workers)
        self.failing: list[SlotHolder] = []
        self.best: dict[int, SlotHolder] = {}
        """The best holder of each slot that is not vacant."""
        self.contests: dict[int, list[SlotHolder]] = {}
        """For each slot with several sound holders: all of them, the best first."""
        for holder in self.holders:
            if HEALTH in holder.worker.labels or holder.epoch in stuck:
                self.failing.append(holder)
            elif (first := self.best.setdefault(holder.slot, holder)) is not holder:
                self.contests.setdefault(holder.slot, [first]).append(holder)
        self.successors: dict[int, SlotHolder] = {}
        """For each slot that is about to move: the holder that waits for the best one to stop."""
        for index, holders in self.contests.items():
            holders.sort(key=self._rank, reverse=True)
            self.best[index] = holders[0]
            if successor := next((other for other in holders if self._may_succeed(other, holders[0])), None):
                self.successors[index] = successor

    def _read_holders(self, supervisors: Sequence[Worker], workers: Iterable[Worker]) -> list[SlotHolder]:
        strangers = {member.instance for member in supervisors} - self.members.keys()
        answering_nodes = {member.node_id for member in self.members.values() if member.state != "suspect"}
        holders: list[SlotHolder] = []
        for worker in workers:
            labels = worker.labels
            index, member = get_int_label(labels, SLOT, -1), get_text_label(labels, MEMBER)
            # A restarted agent lists the holders of a process that has ended meanwhile as suspect, for a whole lease.
            # Another member on that node shows that the agent is back.
            is_orphan = worker.state == "suspect" and worker.node_id in answering_nodes and member not in self.members
            if 0 <= index < self.slots and member not in strangers and not is_orphan:
                holders.append(SlotHolder(worker, index, get_int_label(labels, EPOCH), member))
        return holders

    def _rank(self, holder: SlotHolder) -> tuple[bool, float, bool, bool, bool, int]:
        """Returns the key by which the holders of one slot compete. The greatest stays."""
        # Rank a minority low, or a node with a cut cable would displace healthy holders when it returns. The agent's
        # label covers a partition that ends before the member has noticed it. A member without an offer is leaving.
        member = self.members.get(holder.member)
        side = 0 if member is None else get_int_label(member.labels, MINORITY_SIZE) or math.inf
        began_in_majority = holder.worker.labels.get(FOLLOWS) != IN_MINORITY
        # Of two successors, one that has asked stays, since the old holder may have stopped for it. Then the earlier.
        order = -holder.epoch if holder.replaces else holder.epoch
        return holder.is_serving, side, began_in_majority, not holder.replaces, holder.has_asked, order

    def _may_succeed(self, holder: SlotHolder, best: SlotHolder) -> bool:
        # Once it has asked, the old holder may be stopping, so the slot would be vacant without this successor.
        return 0 != holder.replaces == best.epoch and (holder.has_asked or not self.must_go(holder))

    def must_go(self, holder: SlotHolder) -> bool:
        """Returns True if the holder's node is being drained, or its member is leaving."""
        return holder.worker.draining or holder.member in self.leaving

    def is_in_turn(self, successor: SlotHolder) -> bool:
        """Returns True if a successor has asked, is the best holder, and no other can be using the slot's state."""
        others = self.contests.get(successor.slot, ())[1:]
        is_alone = all(other.replaces and not other.has_asked for other in others)
        return successor.has_asked and self.best[successor.slot] is successor and is_alone

    def owners(self) -> tuple[Worker | None, ...]:
        """Returns the holder that gets the keys of each slot, or None if they must wait."""
        best = map(self.best.get, range(self.slots))
        return tuple(holder.worker if holder and holder.is_serving else None for holder in best)

    def has_rival(self, member: str) -> bool:
        """Returns True if another member also holds one of this member's slots, other than as a successor."""
        contenders = ({h.member for h in holders if not h.replaces} for holders in self.contests.values())
        return any(member in members and len(members) > 1 for members in contenders)
