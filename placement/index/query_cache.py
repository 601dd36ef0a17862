"""Answers about the stocks of all nodes: which nodes have a demand free, and what the claims of the cluster look like.

Each answer is cached, and the same question then looks only at the nodes that have changed since. Unlike a bitset for
each pool, this uses `try_allocate` itself, so it is exact for every kind of amount.

To find the changed nodes, an answer has a stamp for each slot: an empty object that is replaced whenever the slot's
record is. With the records themselves, each different demand would keep a whole old view in memory. A count of changes
would not do either, because two views that are derived from one view would give the same count to different records.

A view and all views derived from it share one `NodeQueryCache`. Any thread may use it: entries are replaced, never
changed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from ..nodes.node_record import NodeRecord
from .bitsets import is_sparse, mask_from_slots, masks_by_key
from .node_orders import IndexedNode
from .slots import SlotArray, make_slot_array

if TYPE_CHECKING:
    from ..resources.packing import PackingScorer
    from .claim_mix import ClusterClaimMix

Key = TypeVar("Key")

# Limit of remembered questions, because clients can send ever new demands.
_MAX_QUESTIONS = 512
# Limit of the stamps in each of the two caches: about 4 MiB, because nodes that change together share one object.
_MAX_STAMPS = 1 << 19


class NodeQueryCache:
    """The caches of one line of views."""

    _latest: tuple[SlotArray[IndexedNode], SlotArray[object]] | None = None
    """The nodes of the last question, and their stamps."""
    _last_step: tuple[object, object, int] = (None, None, 0)
    """The stamps before and after the last change of `_latest`, and the bitset of the slots in which they differ."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, tuple[SlotArray[object], int, int]] = {}
        """Question -> the stamps, the bitset of the nodes that were tested, and of those that passed."""
        self._groups: dict[Hashable, tuple[SlotArray[object], int, Mapping[Any, int]]] = {}
        """Question -> the stamps, the bitset of the nodes whose key is known, and these nodes by their key."""
        self._workload: ClusterClaimMix | None = None

    def _slot_versions(self, nodes: SlotArray[IndexedNode]) -> SlotArray[object]:
        """Returns the stamps of these nodes. Those that differ from the nodes of the last question get a new stamp."""
        if self._latest is None:
            stamps = make_slot_array([object()] * nodes.size)
        else:
            before, old_stamps = self._latest
            if before is nodes:
                return old_stamps
            changed = nodes.slots_changed_since(before)
            stamp = object()
            stamps = old_stamps
            for slot in changed:
                stamps = stamps.with_item(slot, stamp)
            self._last_step = old_stamps, stamps, mask_from_slots(changed)
        self._latest = nodes, stamps
        return stamps

    def _changed_slots_mask(self, before: SlotArray[object], stamps: SlotArray[object]) -> int:
        """Returns the bitset of the slots whose stamps differ. A frequent question is only one step behind."""
        old_stamps, new_stamps, changed = self._last_step
        if before is old_stamps and stamps is new_stamps:
            return changed
        return mask_from_slots(stamps.slots_changed_since(before))

    def filter_nodes(
        self, nodes: SlotArray[IndexedNode], mask: int, cache_key: Hashable, test: Callable[[NodeRecord], bool]
    ) -> int:
        """Returns the nodes of the bitset `mask` that pass the test. `cache_key` identifies the test."""
        if not mask:
            return 0
        stamps = self._slot_versions(nodes)
        before, tested, passed = self._answers.get(cache_key) or (stamps, 0, 0)
        if before is not stamps:
            tested &= ~self._changed_slots_mask(before, stamps)
        passed &= tested
        if untested := mask & ~tested:
            passed |= mask_from_slots([node.slot for node in nodes.items_in_mask(untested) if test(node.record)])
        _store_answer(self._answers, cache_key, (stamps, tested | mask, passed), nodes.size)
        return mask & passed

    def group_nodes(
        self,
        nodes: SlotArray[IndexedNode],
        mask: int,
        cache_key: Hashable,
        key: Callable[[NodeRecord], Key],
        in_bulk: Callable[[int], Mapping[Key, int]] | None = None,
    ) -> Mapping[Key, int]:
        """Returns the nodes by their key, as `filter_nodes` does for a test. The sets may have nodes outside `mask`.

        `in_bulk`: groups a bitset of many nodes as `key` would, but faster.
        """
        if not mask:
            return {}
        stamps = self._slot_versions(nodes)
        before, known, groups = self._groups.get(cache_key) or (stamps, 0, dict[Key, int]())
        if before is not stamps and (changed := known & self._changed_slots_mask(before, stamps)):
            known ^= changed
            groups = {name: left for name, group in groups.items() if (left := group & known)}
        if unknown := mask & ~known:
            if in_bulk is not None and not is_sparse(unknown, nodes.size):
                added = in_bulk(unknown)
            else:
                added = masks_by_key((key(node.record), node.slot) for node in nodes.items_in_mask(unknown))
            groups = {**groups, **{name: group | groups.get(name, 0) for name, group in added.items()}}
        _store_answer(self._groups, cache_key, (stamps, known | mask, groups), nodes.size)
        return groups

    def packer(self, nodes: SlotArray[IndexedNode]) -> PackingScorer:
        """Returns the packer for the claims on these nodes."""
        workload = self._workload
        if workload is None:
            from .claim_mix import ClusterClaimMix  # imported late: only placements need it

            workload = ClusterClaimMix.empty()
        workload = self._workload = workload.updated_to(nodes)
        return workload.packer


def _store_answer(answers: dict[Hashable, Any], cache_key: Hashable, answer: object, node_count: int) -> None:
    """Stores an answer. Above the limits, forgets those that were not asked for longest."""
    answers.pop(cache_key, None)
    answers[cache_key] = answer
    if (over := len(answers) - max(1, min(_MAX_QUESTIONS, _MAX_STAMPS // (node_count + 1)))) > 0:
        for oldest in list(answers)[:over]:  # a copy, because other threads may store theirs
            answers.pop(oldest, None)
