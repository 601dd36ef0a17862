"""Decides from a listing which member of a pool should hold each slot. It does no I/O and reads no clock.

1. Of several holders of one slot, all but the best stop (see `_rank`).
2. Each vacant slot goes to the member with room that holds the fewest.
3. While every slot has one ready holder, one slot may move: off a draining node, or to a member with two slots fewer.

Members see changes at different times. If each takes its slots in ascending order, a plan that is partly carried out
still gives the remaining slots to the same members.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from ..client.values import Worker
from ..protocol.worker_labels import (
    COUNT,
    EPOCH,
    FOLLOWS,
    HEALTH,
    IN_MINORITY,
    MEMBER,
    MINORITY_SIZE,
    ON_PROBATION,
    ROOM,
    SLOT,
    WANTS,
    get_int_label,
    get_text_label,
)

# One member may have to host all slots, and a node lists 48 workers and supervisors of an ordinary user.
MAX_SLOTS = 32
NO_HANDLE = "-"
"""The handle of a holder that has not called `ready` yet."""
UNHEALTHY = "it fails its health check"


class Move(NamedTuple):
    """A healthy holder that should stop, and the instance of the member that should ask for its slot."""

    epoch: int
    receiver: str


class PoolPlan(NamedTuple):
    """What the members should do next."""

    takers: dict[int, str]
    """For each vacant slot that somebody can take, in ascending order: the instance of that member."""
    stops: dict[int, str]
    """For the epoch of each holder that must stop: the reason."""
    move: Move | None = None


def _hash_text(text: str) -> int:
    # `placement.nodes.hashing` has the same function, but its package would double a client's import time.
    return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest())


def slot_of_key(key: str, slots: int) -> int:
    """Returns the slot of a key. Processes of different releases share a pool, so the result must never change."""
    return _hash_text(key) % slots


def index_of(holder: Worker) -> int:
    return get_int_label(holder.labels, SLOT)


def epoch_of(holder: Worker) -> int:
    return get_int_label(holder.labels, EPOCH)


def member_of(holder: Worker) -> str:
    return get_text_label(holder.labels, MEMBER)


def is_serving(holder: Worker) -> bool:
    # The state of a holder on a suspect node does not show whether it was ready, but its handle does.
    return holder.handle != NO_HANDLE and holder.state != "starting"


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
        strangers = {member.instance for member in supervisors} - self.members.keys()
        answering_nodes = {member.node_id for member in self.members.values() if member.state != "suspect"}

        def is_orphan(holder: Worker) -> bool:
            # A restarted agent lists the holders of a process that has ended meanwhile as suspect, for a whole lease.
            # Another member on that node shows that the agent is back.
            is_unconfirmed = holder.state == "suspect" and holder.node_id in answering_nodes
            return is_unconfirmed and member_of(holder) not in self.members

        self.holders: list[Worker] = [
            worker
            for worker in workers
            if 0 <= get_int_label(worker.labels, SLOT, -1) < slots
            and member_of(worker) not in strangers
            and not is_orphan(worker)
        ]
        self.failing: list[Worker] = [
            holder for holder in self.holders if HEALTH in holder.labels or epoch_of(holder) in stuck
        ]
        self.sound: list[Worker] = [holder for holder in self.holders if holder not in self.failing]
        self.best: dict[int, Worker] = {index_of(holder): holder for holder in sorted(self.sound, key=self._rank)}
        """The best holder of each slot that is not vacant."""

    def _rank(self, holder: Worker) -> tuple[bool, float, bool, int]:
        """Returns the key by which the holders of one slot compete. The greatest stays."""
        # Rank a minority low, or a node with a cut cable would displace healthy holders when it returns. The agent's
        # label covers a partition that ends before the member has noticed it. A member without an offer is leaving.
        member = self.members.get(member_of(holder))
        side = 0 if member is None else get_int_label(member.labels, MINORITY_SIZE) or math.inf
        return is_serving(holder), side, holder.labels.get(FOLLOWS) != IN_MINORITY, epoch_of(holder)

    def owners(self) -> tuple[Worker | None, ...]:
        """Returns the holder that gets the keys of each slot, or None if they must wait."""
        return tuple(
            holder if holder and is_serving(holder) else None for holder in map(self.best.get, range(self.slots))
        )

    def has_rival(self, member: str) -> bool:
        """Returns True if another member also holds one of this member's slots."""
        own = {index_of(holder) for holder in self.sound if member_of(holder) == member}
        return any(index_of(holder) in own and member_of(holder) != member for holder in self.sound)


def plan_slots(listing: PoolListing, ignored: Collection[str] = ()) -> PoolPlan:
    """Returns who should take and stop which slot. `ignored` are the members that have not acted in their turn."""
    stops = {epoch_of(holder): UNHEALTHY for holder in listing.failing}
    for holder in listing.sound:
        # A suspect holder may be dead, so nobody yields to it yet.
        if (best := listing.best[index_of(holder)]) is not holder and best.state != "suspect":
            stops[epoch_of(holder)] = "the slot has another holder"

    excluded = {*ignored, *map(member_of, listing.failing)}
    with_room = [member for member in listing.members.values() if member.state == "ready" and member.labels[ROOM]]
    candidates = [member for member in with_room if member.instance not in excluded]
    load = Counter(map(member_of, listing.best.values()))

    def first_choice(index: int) -> Worker:
        def order(member: Worker) -> tuple[bool, int, int]:
            return ON_PROBATION in member.labels, load[member.instance], _hash_text(f"{member.instance}/{index}")

        return min(candidates, key=order)

    takers: dict[int, str] = {}
    for index in range(listing.slots):
        if candidates and index not in listing.best:
            takers[index] = first_choice(index).instance
            load[takers[index]] += 1

    # Move a healthy slot only while every slot has one ready holder. So at most one slot pauses, and a successor that
    # fails to start holds up the other moves.
    is_settled = len(listing.best) == len(listing.sound) == listing.slots and all(
        holder.state in ("ready", "draining") for holder in listing.sound
    )
    if not is_settled:
        return PoolPlan(takers, stops)
    mover = max(listing.sound, key=lambda holder: (holder.draining, load[member_of(holder)], epoch_of(holder)))

    def may_receive(member: Worker) -> bool:
        is_lighter = load[member.instance] + 2 <= load[member_of(mover)]
        return ON_PROBATION not in member.labels and (mover.draining or is_lighter)

    # The holder stops only once the receiver has asked, because a frozen member still offers room.
    if any(may_receive(member) and member.labels.get(WANTS) == epoch_of(mover) for member in with_room):
        reason = "its node is being drained" if mover.draining else "it moves to a member with fewer slots"
        stops[epoch_of(mover)] = reason
    if candidates and may_receive(receiver := first_choice(index_of(mover))):
        return PoolPlan(takers, stops, Move(epoch_of(mover), receiver.instance))
    return PoolPlan(takers, stops)
