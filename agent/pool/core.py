"""The memory and the timers of one member of a pool, around `plan`. It does no I/O and reads no clock."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ..client.values import Label, Worker
from ..protocol.worker_labels import COUNT, EDITION, MINORITY_SIZE, ON_PROBATION, ROOM, WANTS, get_int_label
from .plan import NO_HANDLE, PoolListing, PoolPlan, epoch_of, member_of, plan_slots

# Seconds in which a member must take or ask for a slot that is due to it. Afterwards it counts as frozen.
TURN_SECONDS = 5.0
# Seconds for which a member still announces its minority after a partition, so that all rivals can become known.
_REUNION_SECONDS = 10.0
# After a failure, a member takes no slot for a time that doubles between these limits.
_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 1.0, 30.0
# For this many times as long, it takes only the slots that nobody else can, and no healthy slot moves to it.
_PROBATION_FACTOR = 10
# Seconds without a failure after which the backoff starts again at its minimum.
_FORGIVE_SECONDS = 2 * _PROBATION_FACTOR * _MAX_BACKOFF_SECONDS
# An epoch is a time in milliseconds and this many random bits. It fits into a signed 64-bit integer until 2109.
EPOCH_RANDOM_BITS = 21


class MemberActions(NamedTuple):
    """What a member must do now. It publishes `offer` before it takes a slot."""

    offer: dict[str, Label]
    """The labels of the member's entry."""
    takes: list[int]
    """The slots to claim and list, in this order."""
    stops: dict[int, str]
    """For the epoch of each holder that must stop, including those of other members: the reason."""
    is_busy: bool
    """Whether a timer may soon change the actions."""


def minority_size(status: Mapping[str, Any]) -> int:
    """Returns the number of nodes on the side of the agent with this status if they are a minority; otherwise 0."""
    counts: Mapping[str, int] = status["members"]
    alive = counts.get("alive", 0)
    # An isolated agent is slow to declare others dead, and one that has started behind a cut has never met them.
    if status["isolated"] or (alive == 1 and (status["missed"] or (status["seeds"] and not status["joined"]))):
        return 1
    return alive if alive < counts.get("dead", 0) + len(status["missed"]) else 0


class MemberCore:
    """Turns the listings that one member sees into its actions.

    A holder that is still starting after `start_limit_s` is replaced. Its own member would have stopped it by then, so
    that member is frozen.
    """

    def __init__(self, instance: str, slots: int, start_limit_s: float) -> None:
        self._instance, self._slots, self._start_limit_s = instance, slots, start_limit_s
        self._highest_epoch = 0
        self._backoff_s, self._failed_at = 0.0, -math.inf
        self._minority_size, self._in_minority_at = 0, -math.inf
        self._starting_since: dict[int, float] = {}
        self._due_since: dict[tuple[int, str], float] = {}
        """Since when another member should have acted, by the vacant slot or the moving epoch, and that member."""
        self._ignored: dict[str, tuple[int, int]] = {}
        """For each member that has missed its turn: the edition of its offer, and its highest epoch, at that time."""

    def record_failure(self, now: float) -> None:
        """Records that this member could not host a slot."""
        since_s = now - self._failed_at
        # Slots that fail together count once.
        if since_s >= self._backoff_s:
            doubled_s = 2 * self._backoff_s if since_s < _FORGIVE_SECONDS else _MIN_BACKOFF_SECONDS
            self._backoff_s, self._failed_at = min(doubled_s, _MAX_BACKOFF_SECONDS), now

    def next_epoch(self, unix_ms: int, random_bits: int) -> int:
        """Returns an epoch above all that this member has seen. `random_bits` has `EPOCH_RANDOM_BITS` bits."""
        milliseconds = max(unix_ms, (self._highest_epoch >> EPOCH_RANDOM_BITS) + 1)
        self._highest_epoch = milliseconds << EPOCH_RANDOM_BITS | random_bits
        return self._highest_epoch

    def decide(
        self, now: float, supervisors: Sequence[Worker], workers: Sequence[Worker], *, fits: bool, minority: int
    ) -> MemberActions:
        """Returns this member's actions for a listing.

        `fits` says whether its node has room for another slot. `minority` is the result of `minority_size`.
        """
        self._highest_epoch = max([self._highest_epoch, *map(epoch_of, workers)])
        listing = PoolListing(self._slots, supervisors, workers, self._find_stuck_epochs(now, workers))
        self._track_minority(now, listing, minority)
        plan = self._plan_without_frozen_members(now, listing)

        since_failure_s = now - self._failed_at
        is_backing_off = since_failure_s < self._backoff_s
        has_room = fits and not is_backing_off
        offer: dict[str, Label] = {COUNT: self._slots, ROOM: has_room}
        if since_failure_s < _PROBATION_FACTOR * self._backoff_s:
            offer[ON_PROBATION] = True
        if self._minority_size:
            offer[MINORITY_SIZE] = self._minority_size
        if has_room and plan.move and plan.move.receiver == self._instance:
            offer[WANTS] = plan.move.epoch
        takes = [index for index, taker in plan.takers.items() if has_room and taker == self._instance]
        return MemberActions(offer, takes, plan.stops, is_busy=bool(plan.takers or plan.move or is_backing_off))

    def _find_stuck_epochs(self, now: float, workers: Sequence[Worker]) -> set[int]:
        starting = (epoch_of(worker) for worker in workers if worker.handle == NO_HANDLE)
        self._starting_since = {epoch: self._starting_since.get(epoch, now) for epoch in starting}
        return {epoch for epoch, since in self._starting_since.items() if now - since > self._start_limit_s}

    def _track_minority(self, now: float, listing: PoolListing, minority: int) -> None:
        """Remembers the smallest side that this member was on, until the contests for its slots are over."""
        if minority:
            self._in_minority_at = now
            self._minority_size = min(minority, self._minority_size or minority)
        elif now - self._in_minority_at > _REUNION_SECONDS and not listing.has_rival(self._instance):
            self._minority_size = 0

    def _plan_without_frozen_members(self, now: float, listing: PoolListing) -> PoolPlan:
        """Returns the plan, leaving out each member that has missed its turn until it shows a sign of life."""

        def progress_of(member: str) -> tuple[int, int]:
            epochs = (epoch_of(holder) for holder in listing.holders if member_of(holder) == member)
            return get_int_label(listing.members[member].labels, EDITION), max(epochs, default=0)

        ready = {instance for instance, member in listing.members.items() if member.state == "ready"}
        self._ignored = {
            member: progress
            for member, progress in self._ignored.items()
            if member in ready and progress_of(member) <= progress
        }
        while True:
            plan = plan_slots(listing, self._ignored)
            due = list(plan.takers.items())
            if plan.move and listing.members[plan.move.receiver].labels.get(WANTS) != plan.move.epoch:
                due.append(plan.move)
            self._due_since = {turn: self._due_since.get(turn, now) for turn in due if turn[1] != self._instance}
            late = {member for (_, member), since in self._due_since.items() if now - since >= TURN_SECONDS}
            if not late:
                return plan
            self._ignored |= {member: progress_of(member) for member in late}
