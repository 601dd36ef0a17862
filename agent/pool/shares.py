"""Divides a pool's slots among its members by their weights, as the D'Hondt method divides seats among parties.

With this method, a member that goes away only adds to the others' shares. So no healthy slot moves at a failure.
"""

from __future__ import annotations

import hashlib
import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from ..client.values import Worker
from ..protocol.worker_labels import AVOIDS, ON_PROBATION, WEIGHT, get_int_label, get_text_label
from .listing import PoolListing

# A node lists 48 workers and supervisors of an ordinary user.
MAX_MEMBER_SLOTS = 32
_LOW_64_BITS = (1 << 64) - 1


def hash_text(text: str) -> int:
    # `placement.nodes.hashing` has the same function, but its package would double a client's import time.
    return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest())


def format_avoided(slots: Iterable[int]) -> str:
    return " ".join(map(str, slots))


def avoided_by(member: Worker) -> set[int]:
    """Returns the slots that have lately failed on a member, and that it does not take now."""
    return {int(word) for word in get_text_label(member.labels, AVOIDS).split() if word.isdecimal()}


class Shares:
    """Counts the slots that each member will hold, and hands out more of them to the `candidates`."""

    def __init__(self, listing: PoolListing, candidates: Iterable[Worker]) -> None:
        self.load: Counter[str] = Counter(holder.member for holder in (listing.best | listing.successors).values())
        weights = {instance: get_int_label(member.labels, WEIGHT) for instance, member in listing.members.items()}
        # A weight has no unit, so it means nothing beside a member that states none.
        self._weights = weights if min(weights.values(), default=0) > 0 else dict.fromkeys(weights, 1)
        self._has_old_member = listing.has_old_member
        self._hashes = {instance: hash_text(instance) for instance in listing.members}
        self._avoiders: defaultdict[int, set[str]] = defaultdict(set)
        for member in listing.members.values():
            for index in avoided_by(member):
                self._avoiders[index].add(member.instance)
        self._ranks: dict[str, tuple[bool, float]] = {}
        """For each member that can take a slot: whether it is on probation, and its next load for its weight."""
        for member in candidates:
            self._update_rank(member.instance, is_on_probation=ON_PROBATION in member.labels)

    @property
    def are_full(self) -> bool:
        """Whether no member can take any further slot."""
        return not self._ranks

    def _update_rank(self, member: str, *, is_on_probation: bool) -> None:
        if self.load[member] < MAX_MEMBER_SLOTS:
            self._ranks[member] = is_on_probation, (self.load[member] + 1) / self._weights[member]
        else:
            self._ranks.pop(member, None)

    def is_avoided(self, index: int) -> bool:
        """Returns True if the slot has lately failed on some member."""
        return index in self._avoiders

    def assign(self, index: int, *, can_wait: bool) -> str | None:
        """Returns the member that gets this slot, or None. A slot that can wait goes to nobody on probation."""
        ranks = self._ranks
        if avoiders := self._avoiders.get(index):
            ranks = {member: rank for member, rank in ranks.items() if member not in avoiders}
        if not ranks:
            return None
        is_on_probation, _ = lowest = min(ranks.values())
        if is_on_probation and can_wait:
            return None
        chosen = self._break_tie(index, [member for member, rank in ranks.items() if rank == lowest])
        self.load[chosen] += 1
        self._update_rank(chosen, is_on_probation=is_on_probation)
        return chosen

    def _break_tie(self, index: int, members: Sequence[str]) -> str:
        """Chooses by rendezvous hashing, so that views that differ in one member mostly agree."""
        if self._has_old_member:
            return min(members, key=lambda member: hash_text(f"{member}/{index}"))
        # Hashing each pair would take a tenth of a second at the start of a large pool.
        odd_hash, hashes = hash_text(str(index)) | 1, self._hashes
        return min(members, key=lambda member: hashes[member] * odd_hash & _LOW_64_BITS)

    def find_uneven(self, movable: Mapping[str, int]) -> tuple[list[str], list[str]]:
        """Returns the members above their share, and those below it. Both lists begin with the furthest.

        `movable` counts the slots that each member could give. A move from any of the first to any of the second
        evens out the load.
        """

        def loads(member: str, counts: range) -> Iterator[tuple[float, str]]:
            return ((count / self._weights[member], member) for count in counts)

        trusted = (member for member, (is_on_probation, _) in self._ranks.items() if not is_on_probation)
        gives = heapq.merge(*(loads(member, range(count, 0, -1)) for member, count in movable.items()), reverse=True)
        takes = heapq.merge(*(loads(member, range(self.load[member] + 1, MAX_MEMBER_SLOTS + 1)) for member in trusted))
        givers: dict[str, None] = {}
        receivers: dict[str, None] = {}
        for (before, giver), (after, receiver) in zip(gives, takes, strict=False):
            if after >= before:
                break
            givers[giver] = receivers[receiver] = None
        return list(givers), list(receivers)
