"""Refuses a new request whose requirement is unclear: a term cannot be meant, or is undecided for a node.

A term is *undecided* if it has two readings that differ for a node's label (see `capabilities.values.comparison`).
The searches themselves skip such a node, so work that has been accepted never fails when a label changes. Entry points
call this module first. It raises UnclearRequirement.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from functools import partial

from ...capabilities.requirement.failing import first_undecided
from ...capabilities.requirement.faults import UNDECIDED
from ...capabilities.requirement.form_terms import FormTerm
from ...capabilities.requirement.refusals import undecided
from ...capabilities.requirement.refusals.mistakes import first_mistake, first_type_mistake
from ...capabilities.requirement.requirement import PlacementRequirement, all_terms
from ...capabilities.requirement.terms import Constraint, unwrap_negation
from ...capabilities.values.labels import is_node_key
from ...capabilities.values.values import CapValue
from ..nodes.facts import NodeFacts
from ..nodes.matching import capabilities_to_check, meets_requirement
from ..nodes.node_record import NodeRecord
from ..request.options import NO_OPTIONS, Options
from .facets import Doubts
from .index import Index
from .known_nodes import IndexedNodes, ListedNodes
from .label_index import unit_of_value
from .preselect import preselect_by_labels, preselect_by_requirement
from .view import View


def refuse_unclear_listing(view: View, requirement: PlacementRequirement, now: float, among: int = -1) -> None:
    """Refuses a list of nodes if the requirement is undecided for any node of the bitset `among`."""
    if undecided_mask := refuse_impossible_terms(view, requirement):
        refuse_undecided(_records(view.index, undecided_mask & among), requirement, now)


def refuse_unclear_pick(
    view: View,
    requirement: PlacementRequirement | None,
    now: float,
    options: Options = NO_OPTIONS,
    node: NodeRecord | None = None,
) -> None:
    """Raises `UnclearRequirement` if a request to pick nodes is ambiguous, so that the user can reword it.

    A requirement is *undecided* for a node if it has two readings there: 0.25 is below 0.3 as a number, but above it as
    a version. That is an error only if no node clearly matches. With `node`, only that node is considered.
    """
    index = view.index
    considered = index.present if node is None else 1 << index.slot_of[node.node_id]
    # Fallbacks are tried in order, so an undecided one is harmless if it, or an earlier requirement, has a clear match.
    attempts = options.fallbacks if requirement is None else (requirement, *options.fallbacks)
    for position, attempt in enumerate(attempts):
        undecided_mask = refuse_impossible_terms(view, attempt) & considered & index.schedulable
        if undecided_mask and not any(_holds_for_any(index, one, considered, now) for one in attempts[: position + 1]):
            refuse_undecided(_records(index, undecided_mask), attempt, now)
    for preference in options.prefer:
        refuse_unclear_pick(view, preference.requirement, now)
    refuse_bare_preferences(view, options)


def refuse_bare_preferences(view: View, options: Options) -> None:
    """Refuses a preference such as `gpu_vram_mb`, which does not rank nodes by that number."""
    for preference in options.prefer:
        if error := undecided.preference_error(preference.requirement.constraints, IndexedNodes(view.index)):
            raise error


def may_be_unclear(
    nodes: Sequence[NodeFacts], requirement: PlacementRequirement | None, options: Options, *, has_match: bool = False
) -> bool:
    """Returns True if a request may be ambiguous or mistyped, judging by the labels of these nodes.

    This is a cheap first test: after False, the caller skips the full check, for which it would have to index the
    nodes. `has_match` says that the request picks nodes, and that one of them clearly satisfies its requirement.
    """
    requirements = (requirement, *options.fallbacks, *(preference.requirement for preference in options.prefer))
    terms = [term for each in requirements if each is not None for term in each.constraints]
    known = ListedNodes(nodes)
    preferred = (preference.requirement.constraints for preference in options.prefer)
    comparisons = () if has_match and not options.prefer else _form_terms(terms)
    return (
        # A term is an evident mistake, such as a wildcard in quotes.
        first_mistake(terms, known) is not None
        # A preference is a bare key, such as `gpu_vram_mb`, that seems meant to rank nodes or to name one.
        or any(undecided.preference_error(constraints, known) for constraints in preferred)
        # A bound such as `price<=2` omits the currency or the period, and the nodes use several units.
        or any(_has_several_units(known.values(bound.key)) for bound in undecided.bare_price_bounds(terms))
        # A comparison has two readings for some node's value, such as a number and a version.
        or any(term.fault({term.key: value}) is UNDECIDED for term in comparisons for value in known.values(term.key))
    )


def refuse_impossible_terms(view: View, requirement: PlacementRequirement) -> int:
    """Raises `UnclearRequirement` if a term of the requirement is an evident mistake, such as a wildcard in quotes.

    Otherwise returns the bitset of the nodes for which a term has two readings, such as a number and a version.
    """
    index = view.index
    error, _, undecided_mask, price_bounds, _ = _cached_doubts(index, requirement)
    if error is not None:
        raise copy.copy(error)  # the cached error must not collect tracebacks
    for bound in price_bounds:
        _refuse_mixed_price_units(index, requirement, bound)
    return undecided_mask


def refuse_wrong_types(view: View, requirement: PlacementRequirement | None, options: Options = NO_OPTIONS) -> None:
    """Refuses a term such as `tier="1"` that misses a user's label, here the Int 1, only because of its type.

    An agent calls this, because it has guessed its labels' types from text. The library does not: its caller has chosen
    the types, and they decide, as in swactor.
    """
    if requirement is not None and (error := _cached_doubts(view.index, requirement).wrong_type):
        raise copy.copy(error)
    if options is not NO_OPTIONS:
        for other in (*options.fallbacks, *(preference.requirement for preference in options.prefer)):
            refuse_wrong_types(view, other)


def _cached_doubts(index: Index, requirement: PlacementRequirement) -> Doubts:
    cached = preselect_by_labels(index.facets, requirement)
    if cached.doubts is None:
        cached.doubts = _find_doubts(index, requirement)
    return cached.doubts


def _refuse_mixed_price_units(index: Index, requirement: PlacementRequirement, bound: FormTerm) -> None:
    """Refuses a bound such as `price<=2` if the nodes that the other terms allow differ in currency or period."""
    other_terms = PlacementRequirement(term for term in requirement.constraints if not _has_bound(term, bound.key))
    allowed = preselect_by_requirement(index, other_terms)[0] & index.present & index.schedulable
    by_unit = index.group_cached(allowed, ("price", bound.key), partial(_unit_of_label, bound.key))
    one_per_unit = (next(iter(_records(index, nodes & allowed))) for nodes in by_unit.values() if nodes & allowed)
    if error := undecided.mixed_price_error(bound, filter(None, (node.get(bound.key) for node in one_per_unit))):
        raise error


def refuse_undecided(nodes: Iterable[NodeRecord], requirement: PlacementRequirement, now: float) -> None:
    """Refuses the requirement if it is undecided as a whole for one of these nodes."""
    for node in nodes:
        if term := first_undecided(requirement.check(capabilities_to_check(node, requirement, now))):
            raise undecided.undecided_error(term, node.name or node.node_id)


def _find_doubts(index: Index, requirement: PlacementRequirement) -> Doubts:
    """Compares a requirement with the labels of all nodes, to find what the user may have to reword.

    Finds the error for the first evident mistake, the nodes for which a term has two readings (such as a number and a
    version), and the bounds such as `price<=2` that omit a unit although the nodes use several.
    """
    known = IndexedNodes(index, requirement.label_keys)
    undecided_mask, mixed_prices = 0, list[FormTerm]()
    for term in _form_terms(requirement.constraints):
        undecided_mask |= known.label_index(term.key).mask_undecided(term)
        if undecided.is_bare_price_bound(term) and len(known.label_index(term.key).distinct_units() - {""}) > 1:
            mixed_prices.append(term)
    impossible = first_mistake(requirement.constraints, known)
    wrong_type = None if impossible else first_type_mistake(requirement.constraints, known)
    return Doubts(impossible, wrong_type, undecided_mask, tuple(mixed_prices), known.has_read_other_labels)


def _form_terms(terms: Iterable[Constraint]) -> list[FormTerm]:
    """Returns the terms that can be undecided."""
    comparisons = map(unwrap_negation, all_terms(terms))
    return [term for term in comparisons if isinstance(term, FormTerm) and not is_node_key(term.key)]


def _has_several_units(values: Iterable[CapValue]) -> bool:
    return len(set(map(unit_of_value, values)) - {""}) > 1


def _unit_of_label(key: str, node: NodeRecord) -> str:
    return unit_of_value(node.get(key))


def _has_bound(term: Constraint, key: str) -> bool:
    return any(bound.key == key for bound in undecided.bare_price_bounds([term]))


def _records(index: Index, mask: int) -> Iterable[NodeRecord]:
    return (node.record for node in index.indexed_nodes.items_in_mask(mask))


def _holds_for_any(index: Index, requirement: PlacementRequirement, among: int, now: float) -> bool:
    mask, is_exact = preselect_by_requirement(index, requirement)
    if is_exact:
        return bool(mask & among)
    return any(meets_requirement(node, requirement, now) for node in _records(index, mask & among))
