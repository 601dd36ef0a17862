"""Finds the nodes that pass the rules, while checking few of them. A rule's shortcut selects the nodes to check."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, cast

from ...capabilities.requirement.requirement import PlacementRequirement
from ..filters.apply import RULES
from ..filters.availability import closure_reasons, status_reasons
from ..filters.labels import only_for_reasons, requirement_reasons
from ..filters.resources import demand_and_model_reasons, described_need_reasons
from ..filters.rule import EnoughMemory, FilterRule, LabelIndexed, OnlyLabelled, OnlyNamed, Remembered
from ..index.bits import mask_from_slots, union_of_masks
from ..index.label_index import LabelIndex
from ..index.preselect import mask_meeting_requirement
from ..index.view import View
from ..nodes.derive import facts_of
from ..nodes.domains import IDENTITY_LABELS, typed_label_value
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.task import Task
from ..situation import Situation

if TYPE_CHECKING:
    from .candidates import CandidateIndex

CAPABILITY_RULES = tuple(rule for rule in RULES if rule not in (demand_and_model_reasons, described_need_reasons))
"""All rules but those about free resources, which have lookups of their own because the ranking needs their groups."""
# After an update only a few answers are unknown. Checking those nodes is cheaper than updating their groups.
_MAX_NODES_WITHOUT_GROUPS = 32
_ONLY_TESTS = {
    rule: rule.shortcut.only for rule in RULES if isinstance(rule.shortcut, Remembered) and rule.shortcut.only
}


def _is_unusual(record: NodeRecord) -> bool:
    """Returns True if the node can fail one of the rules that concern few nodes, such as that about cordons."""
    return any([only(record) for only in _ONLY_TESTS.values()])  # noqa: C419 - a list is faster than a generator


def _plain_query(requirement: PlacementRequirement | None, now: float) -> Situation:
    """Returns the situation of a search that has no options and no demand."""
    return Situation(Task(requirement=requirement), now=now, query=True)


def _may_apply_to_plain_query(rule: FilterRule) -> bool:
    """Returns False if the rule is skipped in each search without options or a demand, whatever its requirement."""
    opaque = cast("PlacementRequirement", object())
    try:
        return any(rule.asks(_plain_query(requirement, 0.0)) for requirement in (None, opaque))
    except AttributeError:  # the rule looks into the requirement
        return True


# The rules for which the index has a bitset of the nodes that can fail them in a plain query.
_INDEXED_RULES = (status_reasons, closure_reasons, only_for_reasons, requirement_reasons)
_PLAIN_QUERY_RULES = tuple(filter(_may_apply_to_plain_query, CAPABILITY_RULES))
_ARE_PLAIN_QUERY_RULES_INDEXED = set(_PLAIN_QUERY_RULES) <= set(_INDEXED_RULES)


def mask_taking_work(view: View, requirement: PlacementRequirement | None, now: float) -> int:
    """Returns the bitset of the nodes that take new work with this requirement, if they have the resources."""
    index = view.index
    mask = index.present
    if requirement is not None and requirement.constraints:
        mask = mask_meeting_requirement(index, mask, requirement, now)
    # The indexed rules can exclude only a node that takes no work, or is dedicated to some. Most queries match no such
    # node, and setting up the rules would cost more than their search.
    if doubtful := mask & (~index.schedulable | index.closed) if _ARE_PLAIN_QUERY_RULES_INDEXED else mask:
        return mask & ~doubtful | NodeScreen(view, _plain_query(requirement, now)).passing(_PLAIN_QUERY_RULES, doubtful)
    return mask


class NodeScreen:
    """Applies rules to bitsets of nodes, for one request."""

    def __init__(self, view: View, situation: Situation, candidates: CandidateIndex | None = None) -> None:
        """`candidates` has the facts and the free memory of all nodes. A query is faster without building it."""
        self._index = view.index
        self._here = view.here
        self._situation = situation
        self._candidates = candidates
        self._unusual = view.index.filter_cached(view.index.present, _is_unusual, _is_unusual)
        """Bitset of the nodes that can fail a rule in `_ONLY_TESTS`. Without such nodes, those rules are skipped."""

    def passing(self, rules: Iterable[FilterRule], mask: int) -> int:
        """Returns the nodes of the bitset `mask` that pass all the rules. `mask` holds only living nodes."""
        situation, has_unusual = self._situation, mask & self._unusual
        for rule in rules:
            if (has_unusual or rule not in _ONLY_TESTS) and (asked := rule.asks(situation)) and mask:
                mask &= ~self._failing(rule, asked, mask)
        return mask

    def _failing(self, rule: FilterRule, asked: Hashable, mask: int) -> int:
        """Returns the nodes of the bitset `mask` that fail a filter rule.

        Checking every node is slow, so a rule may declare a `shortcut` that gives the same result with fewer checks.
        `asked` holds the parts of the request that the rule depends on, and serves as a cache key.
        """
        situation, shortcut = self._situation, rule.shortcut
        if isinstance(shortcut, Remembered):  # a node's result stays valid until the node changes, so cache it
            if (can_fail := shortcut.only) is not None:
                mask = self._index.filter_cached(mask & self._unusual, can_fail, can_fail)
            cache_key = rule, asked, self._here  # a node's facts depend on which node is the local one
            return mask and self._index.select_cached(mask, cache_key, partial(self._check_alike, rule, shortcut))
        if isinstance(shortcut, LabelIndexed) and situation.task.requirement is not None:
            return mask & ~mask_meeting_requirement(self._index, mask, situation.task.requirement, situation.now)
        if isinstance(shortcut, OnlyLabelled):  # nodes that lack a label, or share its value, fail together
            return self._check_one_per_group(rule, self._groups_by_labels(shortcut, mask), mask)
        if isinstance(shortcut, EnoughMemory) and self._candidates is not None:
            return self._short_of_memory(shortcut, self._candidates, mask)
        if isinstance(shortcut, OnlyNamed) and (node_ids := shortcut.node_ids(situation)) is not None:
            mask &= self._index.mask_of_node_ids(node_ids)  # no other node can fail
        return self._check_each_node(rule, mask)

    def _facts(self, slot: int) -> NodeFacts:
        """Returns the facts of the node whose bit has the position `slot`."""
        if self._candidates is not None and (entry := self._candidates.entries[slot]) is not None:
            return entry.facts
        node = self._index.indexed_nodes[slot]
        assert node is not None  # noqa: S101 - bitsets hold only occupied slots
        return facts_of(node.record, self._here)

    def _fails(self, rule: FilterRule, slot: int) -> bool:
        return any(rule.check(self._facts(slot), self._situation))

    def _check_each_node(self, rule: FilterRule, mask: int) -> int:
        """Returns the nodes of the bitset `mask` that fail the rule."""
        nodes = self._index.indexed_nodes.items_in_mask(mask)
        return mask_from_slots(node.slot for node in nodes if self._fails(rule, node.slot))

    def _check_one_per_group(self, rule: FilterRule, groups: Iterable[int], mask: int) -> int:
        """Returns the nodes of `mask` that fail the rule. In each bitset of `groups`, the last node answers for all."""
        within_mask = filter(None, (group & mask for group in groups))
        return union_of_masks(nodes for nodes in within_mask if self._fails(rule, nodes.bit_length() - 1))

    def _check_alike(self, rule: FilterRule, shortcut: Remembered, mask: int) -> int:
        """Returns the nodes of the bitset `mask` that fail the rule. Of many nodes that are alike, one is checked."""
        if shortcut.alike is None or mask.bit_count() <= _MAX_NODES_WITHOUT_GROUPS:
            return self._check_each_node(rule, mask)
        groups = self._index.group_cached(mask, shortcut.alike, shortcut.alike)
        return self._check_one_per_group(rule, groups.values(), mask)

    def _groups_by_labels(self, shortcut: OnlyLabelled, mask: int) -> Iterator[int]:
        """Yields a bitset of the nodes that lack each of the shortcut's labels, and one for each of its values."""
        for label in shortcut.labels(self._situation):
            if label not in IDENTITY_LABELS:  # every node has a name and an id
                yield ~self._index.facets.index_for_label(label, LabelIndex.build).nodes_with_label
        for label, value in shortcut.values(self._situation):
            by_value = self._index.group_cached(mask, ("domain", label), partial(typed_label_value, label=label))
            yield by_value.get(value, 0)

    def _short_of_memory(self, shortcut: EnoughMemory, candidates: CandidateIndex, mask: int) -> int:
        """Returns the nodes of the bitset `mask` that have less free memory than the task needs there."""
        short = 0
        for nodes in (mask & candidates.turboquant, mask & ~candidates.turboquant):
            if nodes:
                needed_mb = shortcut.needed_mb(self._facts(nodes.bit_length() - 1), self._situation)
                short |= nodes & ~candidates.mask_with_min_memory(needed_mb)
        return short
