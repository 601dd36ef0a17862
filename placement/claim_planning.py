"""Decides which nodes to ask for a claim (a lease on resources): in turn for one claim, and as a plan for a group.

A group consists of several equal claims, called copies. A `part` is a `CopiesOnNode`: a node with a number of copies.
A domain is a set of nodes with equal label values, such as a rack. Weak GPUs are integrated graphics, and minor GPUs,
which are far smaller than the other GPUs of their node.

The view of the cluster is always a little stale. So the best node may refuse, and a node that looks full may have free
capacity. Each node decides for itself whether it grants a claim; this module only says whom to ask.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, count, islice, zip_longest
from typing import NamedTuple

import attrs

from .explain.feasibility import nodes_that_may_fit_later
from .groups.copies_on_node import ChosenFallback, CopiesOnNode, domains_of
from .groups.shape import GroupShape
from .groups.strategies import Strategy
from .index.bits import mask_to_flags
from .index.preselect import preselect_nodes
from .index.view import View
from .nodes.domains import group_by_domain
from .nodes.facts import NodeFacts
from .nodes.matching import preference_points
from .nodes.node_record import NodeRecord
from .nodes.node_stock import resource_stock_of
from .request.options import MAX_NAMED_NODES, Options
from .resources.demand import Demand
from .resources.fit import allocate_copies
from .rules.filter import is_temporary_shortage, reasons_against
from .rules.hashing import mix_hash, node_hash
from .rules.integrated_graphics import uses_graphics_as_last_resort
from .rules.resource_keys import gets_minor_gpu
from .rules.running import explicit_demand_on
from .rules.select import Decision
from .rules.transient_nodes import should_avoid_transient_node

# Maximum number of nodes to ask for one claim. Each refusal takes a round trip, and shows that the view is stale.
MAX_NODES_TO_ASK = 8
# Maximum number of nodes in whose queues one request waits, unless its claims need more nodes. The request must keep
# renewing its place in each queue.
MAX_WAIT_QUEUES = 64


class WaitCandidate(NamedTuple):
    """A node in whose queue a request could wait.

    `part.copies` is the number of claims that fit on the node when it is idle. `free_copies` is the number that fit
    now, according to gossip.
    """

    part: CopiesOnNode
    free_copies: int
    is_last_resort: bool = False
    """True if the node offers integrated graphics, which a group takes only for the claims that find no real GPU."""


def with_nodes_avoided(options: Options, node_ids: Collection[str]) -> Options:
    """Returns the options with these nodes added to `avoid`, which is cut off at `MAX_NAMED_NODES` entries."""
    return attrs.evolve(options, avoid=(*options.avoid, *node_ids)[:MAX_NAMED_NODES]) if node_ids else options


def options_after_refusals(options: Options, refused: Collection[str]) -> Options:
    """Returns the options for the next try, which avoid the nodes that have refused and have a new seed.

    Each refusal also halves the number of nodes that are compared, because the nodes that look best are those that
    other callers have just filled.
    """
    if not refused:
        return options
    sample = max(2, options.sample >> len(refused))
    return attrs.evolve(with_nodes_avoided(options, refused), sample=sample, seed=mix_hash(options.seed, len(refused)))


def one_copy_on_node(decision: Decision, node: NodeFacts) -> CopiesOnNode:
    """Returns the request for a single claim on this node, with the resources that the task needs there."""
    assert node.record is not None  # noqa: S101 - the facts of a view are made of its records
    situation = decision.situation
    run_mode = situation.way_to_claim(node)
    demand = explicit_demand_on(node, situation.task) if run_mode is None else run_mode.demand
    preference = preference_points(node, situation.options.prefer, situation.now) if situation.options.prefer else 0
    domains = domains_of(node.record, situation)
    return CopiesOnNode(
        node.record,
        demand or Demand(),
        way=run_mode,
        preference=preference,
        domains=domains,
        fallback=chosen_fallback(decision),
        is_avoidable_transient=should_avoid_transient_node(situation, node),
    )


def chosen_fallback(decision: Decision) -> ChosenFallback | None:
    return None if decision.fallback is None else ChosenFallback(decision.fallback, decision.situation.task.requirement)


def nodes_to_ask(decision: Decision, view: View) -> Iterator[CopiesOnNode]:
    """Yields a request for the chosen node or, if no node was chosen, for each node that looks full at the moment.

    A node that looks full may have released resources that gossip has not reported yet.
    """
    if decision.node is None:
        return temporarily_full_nodes(decision, view)
    part = one_copy_on_node(decision, decision.node)
    return iter((part if gets_minor_gpu(decision.situation, decision.node) else part.excluding_minor_gpus(),))


def temporarily_full_nodes(
    decision: Decision, view: View, first_node_ids: Collection[str] = ()
) -> Iterator[CopiesOnNode]:
    """Yields a request for each node that is excluded only because its resources are in use at the moment.

    The nodes in `first_node_ids` come first. The seed determines at which node the remaining ones start.
    """
    situation = decision.situation
    candidates = view.index.candidate_index(view.here).entries
    preselected, _ = preselect_nodes(view.index, situation.task.requirement, None)
    slots = list(compress(count(), mask_to_flags(preselected)))  # the positions of the set bits
    start = mix_hash(situation.options.seed, 0) % len(slots) if slots else 0
    slots = slots[start:] + slots[:start]
    if first_slots := {view.index.slot_of.get(node_id) for node_id in first_node_ids}:
        slots.sort(key=lambda slot: slot not in first_slots)

    for candidate in filter(None, map(candidates.get, slots)):
        reasons = reasons_against(candidate.facts, situation)
        if reasons and all(is_temporary_shortage(candidate.facts, reason) for reason in reasons):
            yield one_copy_on_node(decision, candidate.facts)


def free_or_busy_nodes(decision: Decision, view: View, max_free_first: int) -> Iterator[NodeRecord]:
    """Yields the nodes that fit now or look full at the moment, in a random order that the seed determines.

    At most `max_free_first` nodes that fit come before the nodes that look full, because a stale view can be wrong
    about both kinds.
    """
    records = (node.record for node in decision.ranking.candidates if node.record is not None)
    fitting = sorted(records, key=lambda node: mix_hash(decision.seed, node_hash(node.node_id)))
    return chain(
        fitting[:max_free_first],
        (part.node for part in temporarily_full_nodes(decision, view)),
        fitting[max_free_first:],
    )


def capacity_now(decision: Decision, copies: int, limits: Mapping[str, int]) -> list[CopiesOnNode]:
    """Returns the nodes that fit, best first, each with the number of claims that it can take now, up to `copies`.

    `limits` gives a lower maximum for some nodes, by node id.
    """
    parts = (one_copy_on_node(decision, node) for node in decision.eligible)
    return [_with_copies_that_fit(decision, part, min(copies, limits.get(part.node.node_id, copies))) for part in parts]


def count_claims_that_fit(decision: Decision, max_count: int, claim_size: Callable[[Demand], Demand]) -> int:
    """Returns how many separate claims fit on the eligible nodes now, up to `max_count`.

    `claim_size` converts the task's demand on a node to the resources that one claim takes there.
    """
    total = 0
    for node in decision.ranking.candidates:
        part = one_copy_on_node(decision, node)
        part = part._replace(demand=claim_size(part.demand))
        total += _with_copies_that_fit(decision, part, max_count - total).copies
        if total == max_count:
            break
    return total


def limit_weak_gpus(decision: Decision, capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Reduces the result of `capacity_now`, so that the group uses only as many weak GPUs as it needs.

    Integrated graphics are removed first, and then minor GPUs, which are far smaller than the others on their node.
    """
    if uses_graphics_as_last_resort(decision.situation):
        capacity = limit_integrated_graphics(capacity, shape)
    without_minor_gpus = [
        _with_copies_that_fit(decision, part.excluding_minor_gpus(), part.copies) if part.may_get_minor_gpu else part
        for part in capacity
    ]
    return _top_up_capacity(without_minor_gpus, capacity, shape)


def limit_integrated_graphics(capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Returns `capacity` with only as many claims on integrated graphics as the group cannot place on real GPUs."""
    real = [part._replace(copies=0) if part.gets_integrated_graphics else part for part in capacity]
    return _top_up_capacity(real, capacity, shape)


def _top_up_capacity(
    limited: list[CopiesOnNode], capacity: list[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    """Raises the `limited` capacity of the nodes towards their full `capacity`, until the group of claims fits.

    Returns `limited` if the group already fits in it. Otherwise, returns the full capacity if the group goes on a
    single node, or if even the full capacity is too small.
    """
    if shape.fits_in(limited):
        return limited
    needs_single_node = shape.copies == 1 or shape.strategy is Strategy.STRICT_PACK
    if needs_single_node or not shape.fits_in(capacity):
        return capacity

    # A group must fit within one domain, such as a rack. So top up only the domain that lacks the fewest claims.
    limited_by_id = {part.node.node_id: part for part in limited}
    domains: list[tuple[list[CopiesOnNode], Sequence[CopiesOnNode]]] = []
    for full_parts in shape.domains_that_fit(capacity):
        limited_parts = [limited_by_id[part.node.node_id] for part in full_parts]
        domains.append((limited_parts, full_parts))
    limited_parts, full_parts = max(domains, key=lambda pair: shape.max_copies_that_fit(pair[0]))
    limited_by_id |= {part.node.node_id: part for part in _top_up_domain(limited_parts, full_parts, shape)}
    return list(limited_by_id.values())


def _top_up_domain(
    limited: list[CopiesOnNode], capacity: Sequence[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    """Raises the number of claims in `limited`, in place, until the group fits, and returns `limited`.

    `capacity` lists the same nodes in the same order, each with the most claims that it can take.
    """
    missing = shape.copies - shape.max_copies_that_fit(limited)
    used_anti_affinity_values = {part.domains.apart for part in limited if part.copies}
    # A spread group raises all nodes to one claim, then to two, and so on. Other groups fill one node after the other.
    max_per_node = 1 if shape.strategy is Strategy.SPREAD else shape.copies
    while missing > 0:
        for position, part in enumerate(capacity):
            if shape.apart is not None and part.domains.apart in used_anti_affinity_values:
                continue
            target = min(max_per_node, shape.max_copies_that_fit([part]))
            current = shape.max_copies_that_fit([limited[position]])
            added = min(missing, target - current)
            if added > 0:
                limited[position] = part._replace(copies=limited[position].copies + added)
                used_anti_affinity_values.add(part.domains.apart)
                missing -= added
        max_per_node += 1
    return limited


def limit_weak_gpus_of_candidates(
    decision: Decision, candidates: list[WaitCandidate], shape: GroupShape, limits: Mapping[str, int]
) -> list[WaitCandidate]:
    """Marks integrated graphics as a last resort, and excludes unneeded minor GPUs, on the nodes at which to wait.

    `limits` gives, by node id, the number of claims that a node has said it can take.
    """
    if uses_graphics_as_last_resort(decision.situation):
        candidates = [node._replace(is_last_resort=node.part.gets_integrated_graphics) for node in candidates]
    capacity = [part._replace(copies=min(free, limits.get(part.node.node_id, free))) for part, free, _ in candidates]
    limited = limit_weak_gpus(decision, capacity, shape)
    return [
        WaitCandidate(candidate.part.excluding_minor_gpus(), part.copies) if part.spares_minor else candidate
        for candidate, part in zip(candidates, limited, strict=True)
    ]


def capacity_if_idle(decision: Decision, view: View, copies: int) -> list[CopiesOnNode]:
    """Returns the nodes that fit or are only busy, each with the number of claims that it can take when idle."""
    parts = (*(one_copy_on_node(decision, node) for node in decision.eligible), *temporarily_full_nodes(decision, view))
    return [_with_copies_that_fit(decision, part, copies, is_idle=True) for part in parts]


def capacity_if_all_return(decision: Decision, copies: int) -> list[CopiesOnNode]:
    """Returns what `capacity_if_idle` would return if the cordoned and absent nodes took work again."""
    nodes = (*decision.eligible, *nodes_that_may_fit_later(decision.filtered.excluded, decision.situation))
    return [_with_copies_that_fit(decision, one_copy_on_node(decision, node), copies, is_idle=True) for node in nodes]


def choose_wait_candidates(
    decision: Decision, view: View, shape: GroupShape, reserved: Collection[str]
) -> list[WaitCandidate]:
    """Returns the nodes in whose queues a group of claims should wait: free nodes, best first, then busy nodes.

    Returns no nodes if the group would not fit even on idle nodes. If there are too many nodes, it keeps those that are
    free, those whose ids are in `reserved`, and those that the group would use if all nodes were idle.
    """
    copies = shape.copies
    now = decision.situation.now
    free = [one_copy_on_node(decision, node) for node in decision.eligible]
    if copies == 1:
        busy = islice(temporarily_full_nodes(decision, view, reserved), MAX_WAIT_QUEUES)
        return _wait_candidates_for_one_copy(decision, free, busy)

    # Find the domains (nodes with equal `same` labels) that could hold the whole group if their nodes were idle.
    parts = (*free, *temporarily_full_nodes(decision, view))
    domains = shape.domains_that_fit([_with_copies_that_fit(decision, part, copies, is_idle=True) for part in parts])
    if not domains:
        return []

    # Choose the nodes to keep.
    kept_ids = set(reserved)
    if decision.situation.labels_needed:
        # With `same`, `spread` or anti-affinity, the best nodes may not form a valid group. So consider all free nodes.
        if shape.apart is None:  # with anti-affinity, a node takes only one claim, which is already known to fit
            free = [_with_copies_that_fit(decision, part, copies) for part in free]
        kept_ids.update(part.node.node_id for part in shape.lay_out(free, now))
        domains = _sort_domains_by_missing_copies(domains, free, shape)
        by_priority = _interleave_domains(domains, shape)
    else:
        free = [_with_copies_that_fit(decision, part, copies) for part in free[: max(copies, MAX_WAIT_QUEUES)]]
        by_priority = domains[0]
    kept_ids.update(part.node.node_id for part in shape.lay_out(domains[0], now))
    kept_ids.update(part.node.node_id for part in by_priority[:MAX_WAIT_QUEUES])

    free_copies = {part.node.node_id: part.copies for part in free}
    kept = (part for domain in domains for part in domain if part.node.node_id in kept_ids)
    return [WaitCandidate(part, free_copies.get(part.node.node_id, 0)) for part in kept]


def _wait_candidates_for_one_copy(
    decision: Decision, free: list[CopiesOnNode], full: Iterable[CopiesOnNode]
) -> list[WaitCandidate]:
    """Returns up to `MAX_WAIT_QUEUES` nodes at which a single claim should wait.

    Free nodes take up to half of the list, full nodes come next, and further free nodes fill what is left. With the
    option `spread`, the list is then sorted so that the label values (such as racks) with the fewest earlier placements
    come first.
    """
    free = sorted(free, key=lambda part: part.domains.placed)[:MAX_WAIT_QUEUES]
    free_nodes = [WaitCandidate(part, _with_copies_that_fit(decision, part, 1).copies) for part in free]
    full_nodes = [WaitCandidate(part, 0) for part in sorted(full, key=lambda part: -part.preference)]
    half = MAX_WAIT_QUEUES // 2
    nodes = free_nodes[:half] + full_nodes + free_nodes[half:]
    return sorted(nodes[:MAX_WAIT_QUEUES], key=lambda node: node.part.domains.placed)


def _sort_domains_by_missing_copies(
    domains: list[Sequence[CopiesOnNode]], free: Sequence[CopiesOnNode], shape: GroupShape
) -> list[Sequence[CopiesOnNode]]:
    """Sorts the domains (nodes with equal `same` labels) by how many of the group's claims do not fit there now."""
    if len(domains) == 1:
        return domains
    free_copies = {
        parts[0].domains.same: shape.max_copies_that_fit(parts)
        for parts in group_by_domain(free, lambda part: part.domains.same)
    }
    return sorted(domains, key=lambda parts: max(0, shape.copies - free_copies.get(parts[0].domains.same, 0)))


def _interleave_domains(domains: Sequence[Sequence[CopiesOnNode]], shape: GroupShape) -> list[CopiesOnNode]:
    """Orders the nodes so that the first `MAX_WAIT_QUEUES` of them offer many ways to place the group.

    Each domain (nodes with equal `same` labels) gets an equal share of the first places, and at least enough for the
    whole group. Within a domain, the values of the anti-affinity or spread label take turns.
    """
    places_per_domain = max(shape.copies, MAX_WAIT_QUEUES // len(domains))
    front: list[CopiesOnNode] = []
    back: list[CopiesOnNode] = []
    for parts in domains[:MAX_WAIT_QUEUES]:
        by_label_value = group_by_domain(parts, lambda part: part.domains.apart if shape.apart else part.domains.spread)
        rounds = islice(zip_longest(*by_label_value), MAX_WAIT_QUEUES)
        round_robin: list[CopiesOnNode] = [part for one_round in rounds for part in one_round if part is not None]
        front += round_robin[:places_per_domain]
        back += round_robin[places_per_domain:]
    return front + back


def _with_copies_that_fit(
    decision: Decision, part: CopiesOnNode, max_copies: int, *, is_idle: bool = False
) -> CopiesOnNode:
    """Returns `part` with the number of claims, up to `max_copies`, that fit on its node now or when it is idle."""
    stock = resource_stock_of(part.node).when_idle() if is_idle else resource_stock_of(part.node)
    binding = part.gpu_constraints(decision.situation.task.requirement)
    return part._replace(copies=allocate_copies(stock, part.demand, binding, max_copies)[0])
