"""The inverted index of one label: finds the nodes whose value satisfies a term.

An index with few values has one bitset for each value, and lets the term check each value. An index with many values
sorts them, which is faster for ranges and equality. An index may only skip nodes that a full check of the requirement
would refuse; that check decides the answer.

`facets` keeps one `LabelIndex` for each queried label.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias, TypeVar

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.requirement import terms
from ...capabilities.requirement.form_terms import FormTerm
from ...capabilities.requirement.numbers import NumberTerm
from ...capabilities.requirement.patterns import Glob
from ...capabilities.requirement.terms import NegatableTerm, SingleKeyTerm
from ...capabilities.requirement.versions import VersionBound
from ...capabilities.values.forms import Form
from ...capabilities.values.labels import form_of_key
from ...capabilities.values.values import CapValue
from ...capabilities.values.version_order import version_key
from .bits import mask_from_slots, masks_by_key, move_slot_between_masks, union_of_masks, with_bit
from .sorted_blocks import Order, SortEntry

TaggedValue: TypeAlias = tuple[int, CapValue]
_Value = TypeVar("_Value", int, str)

# Maximum number of distinct values for which a label gets one bitset per value. With more, sorting is cheaper.
_MAX_VALUE_MASKS = 64
# Maximum number of requirement terms whose matching nodes are cached per label, so that a client cannot fill the
# memory. The cache is worthwhile because matching a pattern against 10 000 names takes over 1 ms. It stays valid when
# other labels change, unlike the cache in `Facets`.
_MAX_CACHED_TERMS = 64

# Label values of different types sort in this order: booleans, integers, strings.
_BOOL, _INT, _STR = range(3)
_TYPE_RANKS = {bool: _BOOL, int: _INT, str: _STR}
_LAST_CHARACTER = "\U0010ffff"
_LAST_VERSION: SortEntry = ((float("inf"),),)
_NO_ORDER = Order()
_FALSY: tuple[CapValue, ...] = (False, 0, "")


def _tag_with_type(value: CapValue) -> TaggedValue:
    return _TYPE_RANKS[type(value)], value


@attrs.define(eq=False)
class LabelIndex:
    """The values of one label over all nodes. Immutable except for a cache of earlier answers."""

    key: str
    nodes_with_label: int
    """The bitset of the nodes that have the label."""
    _values: Mapping[TaggedValue, int] | None
    """A bitset of nodes for each label value. None if the label has many values, which are then kept in `_order`."""
    _order: Order = _NO_ORDER
    _versions: Order | None = None
    """The string values that parse as versions, in version order.

    Built when a term first compares versions, and kept up to date from then on.
    """
    _numbers: Order | None = None
    """The values that are numbers, in numeric order. Built when a term first needs them, then kept up to date."""
    _term_cache: dict[SingleKeyTerm, int] = attrs.field(factory=dict[SingleKeyTerm, int], init=False)
    _distinct: dict[type, frozenset[Any]] = attrs.field(factory=dict[type, frozenset[Any]], init=False)
    """The cached answers of `distinct_values`, by type."""

    @classmethod
    def build(cls, key: str, nodes: Iterable[tuple[int, NodeCapabilities]]) -> LabelIndex:
        """Builds the index of the label `key` from the slot and the capabilities of each node."""
        entries = [
            (_tag_with_type(value), slot) for slot, record in nodes if (value := record.labels.get(key)) is not None
        ]
        nodes_with_label = mask_from_slots(slot for _, slot in entries)
        if len({value for value, _ in entries}) <= _MAX_VALUE_MASKS:
            return cls(key, nodes_with_label, masks_by_key(entries))
        return cls(key, nodes_with_label, None, Order.of((*value, slot) for value, slot in entries))

    def with_value_changed(self, slot: int, old: CapValue | None, new: CapValue | None) -> LabelIndex:
        """Returns the index after the label's value changed on one node. None means that the node lacks the label."""
        if old is new or (type(old) is type(new) and old == new):
            return self
        nodes_with_label = with_bit(self.nodes_with_label, slot, on=new is not None)
        old_tagged = None if old is None else _tag_with_type(old)
        new_tagged = None if new is None else _tag_with_type(new)
        if self._values is not None:
            # The label has few values, each with its own bitset. Allow twice `_MAX_VALUE_MASKS` values before switching
            # to a sorted list, so that a label near the limit does not cause repeated rebuilds.
            values = move_slot_between_masks(self._values, slot, old_tagged, new_tagged)
            return LabelIndex(self.key, nodes_with_label, values)

        # The label has many values, kept in a sorted list of (type, value, slot). Update that list, and the lists
        # sorted by version and by number if they have been built.
        old_entry = None if old_tagged is None else (*old_tagged, slot)
        new_entry = None if new_tagged is None else (*new_tagged, slot)
        order = self._order.with_entry_replaced(old_entry, new_entry)
        versions = self._versions
        if versions is not None:
            versions = versions.with_entry_replaced(_version_entry(old, slot), _version_entry(new, slot))
        numbers = self._numbers
        if numbers is not None:
            numbers = numbers.with_entry_replaced(self._number_entry(old, slot), self._number_entry(new, slot))
        return LabelIndex(self.key, nodes_with_label, None, order, versions, numbers)

    @property
    def has_too_many_values(self) -> bool:
        """True if the label has too many values for one bitset each, so the index should be rebuilt in sorted form."""
        return self._values is not None and len(self._values) > 2 * _MAX_VALUE_MASKS

    def distinct_values(self, kind: type[_Value]) -> frozenset[_Value]:
        """Returns the distinct values of type `kind` that this label has on any node."""
        if kind not in self._distinct:
            entries: Iterable[SortEntry] = self._order if self._values is None else self._values
            self._distinct[kind] = frozenset(entry[1] for entry in entries if entry[0] == _TYPE_RANKS[kind])
        return self._distinct[kind]

    def mask_satisfying(self, term: SingleKeyTerm, nodes_with_record: int) -> int:
        """Returns the bitset of the nodes that satisfy `term`, one condition on this label.

        Some conditions also hold for nodes without the label. Those nodes are taken from `nodes_with_record`, the
        bitset of all nodes whose capabilities are known.
        """
        matching = self._term_cache.get(term)
        if matching is None:
            if self._values is None:
                matching = self._match_in_sorted_values(term)
            else:
                matching = self._match_by_testing_each_value(term, self._values)
            if len(self._term_cache) < _MAX_CACHED_TERMS:
                self._term_cache[term] = matching
        # `fault` returns None if the condition holds for the given labels.
        holds_without_label = term.fault({}) is None
        if holds_without_label:
            return matching | (nodes_with_record & ~self.nodes_with_label)
        return matching

    def _match_by_testing_each_value(self, term: SingleKeyTerm, values: Mapping[TaggedValue, int]) -> int:
        return union_of_masks(slots for (_, value), slots in values.items() if term.fault({self.key: value}) is None)

    def _match_in_sorted_values(self, term: SingleKeyTerm) -> int:
        """Returns the bitset of the nodes that have the label and satisfy the term, by searching the sorted values."""
        match term:
            case terms.MinInt() | terms.MaxInt():  # integer bounds are the most frequent terms, so test them first
                return self._match_comparison(term)
            case terms.HasLabel():
                return self.nodes_with_label
            case terms.LacksLabel():
                return 0
            case terms.IsTrue():
                return self.nodes_with_label & ~self._match_any_value(_FALSY)
            case terms.IsFalse():
                return self._match_any_value(_FALSY)
            case terms.Equals():
                return self._match_value(term.value)
            case terms.OneOf():
                return self._match_any_value(term.values)
            case terms.NotOneOf():
                return self.nodes_with_label & ~self._match_any_value(term.values)
            case terms.Not():
                return self.nodes_with_label & ~self._match_comparison(term.term)
            case _:
                return self._match_comparison(term)

    def _match_comparison(self, term: NegatableTerm) -> int:
        """Returns the bitset of the nodes whose value satisfies a comparison, by searching the sorted values."""
        order = self._order
        # Entries sort by type and then by value, so the range from `(_INT,)` to `(_INT + 1,)` holds all integers.
        match term:
            case terms.MinInt():
                return order.mask_between((_INT, term.bound), (_INT + 1,))
            case terms.MaxInt():
                return order.mask_between((_INT,), (_INT, term.bound + 1))
            case terms.NotEquals():
                rank, _ = _tag_with_type(term.value)
                return order.mask_between((rank,), (rank + 1,)) & ~self._match_value(term.value)
            case Glob():
                return self._match_glob(term)
            case VersionBound():
                return self._match_version_bound(term)
            case NumberTerm():
                return self._match_number_term(term)
            case FormTerm():
                return self._match_decimal_or_version_term(term)

    def _match_value(self, value: CapValue) -> int:
        entry = _tag_with_type(value)
        # An entry is (type, value, slot), so an upper bound with an infinite slot covers all nodes with this value.
        return self._order.mask_between(entry, (*entry, float("inf")))

    def _match_any_value(self, values: Iterable[CapValue]) -> int:
        return union_of_masks(map(self._match_value, values))

    def _match_glob(self, term: Glob) -> int:
        """Returns the bitset of nodes whose value matches the glob pattern.

        Only values that start with the pattern's literal prefix are checked; `gpu-*` needs no check.
        """
        order = self._order
        low, high = (_STR, term.prefix), _first_key_after_prefix(term.prefix)
        if term.is_prefix:
            return order.mask_between(low, high)
        # Rule out most values by searching for the pattern's fixed text. That is ten times as fast as matching the
        # pattern.
        literal = term.literal
        likely = [entry for entry in order.entries_between(low, high) if literal in entry[1]]
        return mask_from_slots(slot for _, text, slot in likely if term.fault({self.key: text}) is None)

    def _match_version_bound(self, term: VersionBound) -> int:
        if term.upward:
            return self._sorted_versions().mask_between(term.edge, _LAST_VERSION)
        return self._sorted_versions().mask_before(term.edge)

    def _match_number_term(self, term: NumberTerm) -> int:
        at_edge, above_edge = (term.edge,), (term.edge + 1,)
        # `term.sides` says which values satisfy the comparison: smaller (-1), equal (0) or greater (1) ones.
        ranges = {-1: ((-math.inf,), at_edge), 0: (at_edge, above_edge), 1: (above_edge, (math.inf,))}
        return union_of_masks(self._sorted_numbers().mask_between(*ranges[side]) for side in term.sides)

    def _match_decimal_or_version_term(self, term: FormTerm) -> int:
        """Returns the bitset of the nodes that satisfy a term on a label whose values are decimals or versions."""
        # The sorted list of numbers has no units. So if the unit matters, test each node's value.
        if term.only_unit or term.billings:
            return mask_from_slots(slot for _, value, slot in self._order if term.fault({self.key: value}) is None)
        # Collect the nodes whose value is in one of the condition's ranges, or equals one of its listed values.
        is_decimal = term.form is Form.DECIMAL
        order = self._sorted_numbers() if is_decimal else self._sorted_versions()
        in_ranges = union_of_masks(order.mask_between(*span) for span in term.spans)
        listed = in_ranges | self._match_any_value(term.exact)
        if not term.excludes:
            return listed
        if term.sign == "not in":
            return self.nodes_with_label & ~listed
        # A negated comparison, such as `!=`, holds only for values of a type that can be compared at all.
        comparable = self._order.mask_between((_INT if is_decimal else _STR,), (_STR + 1,))
        return comparable & ~listed

    def _sorted_versions(self) -> Order:
        if self._versions is None:
            texts = self._order.entries_between((_STR,), (_STR + 1,))
            self._versions = Order.of(filter(None, (_version_entry(text, slot) for _, text, slot in texts)))
        return self._versions

    def _sorted_numbers(self) -> Order:
        if self._numbers is None:
            values = self._order.entries_between((_INT,), (_STR + 1,))
            self._numbers = Order.of(filter(None, (self._number_entry(value, slot) for _, value, slot in values)))
        return self._numbers

    def _number_entry(self, value: CapValue | None, slot: int) -> SortEntry | None:
        number = form_of_key(self.key).to_fixed_point(self.key, value)
        return None if number is None else (number, slot)


def _first_key_after_prefix(prefix: str) -> SortEntry:
    """Returns the smallest sort key that is greater than every string starting with `prefix`."""
    stem = prefix.rstrip(_LAST_CHARACTER)
    return (_STR, stem[:-1] + chr(ord(stem[-1]) + 1)) if stem else (_STR + 1,)


def _version_entry(value: CapValue | None, slot: int) -> SortEntry | None:
    key = version_key(value) if type(value) is str else None
    return None if key is None else (*key, slot)
