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
from .groups.copies_on_node import ChosenFallback, CopiesOnNode, grouping_label_values_of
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
from .rules.integrated_graphics import is_integrated_gpu_last_resort
from .rules.resource_keys import gets_undersized_gpu
from .rules.running import requested_resources_on_node
from .rules.select import Decision
from .rules.transient_nodes import should_avoid_transient_node

# Maximum number of nodes to ask for one claim. Each refusal takes a round trip, and shows that the view is stale.
MAX_NODES_TO_ASK = 8
# Maximum number of nodes in whose queues one request waits, unless its claims need more nodes. The request must keep
# renewing its place in each queue.
MAX_WAIT_QUEUES = 64


class WaitCandidate(NamedTuple):
    """A node on which a request for resources could queue until they are free.

    A request may consist of several equal claims. `part.copies` is how many of them fit when the node is idle.
    `free_copies` is how many fit now, according to gossip.
    """

    part: CopiesOnNode
    free_copies: int
    is_last_resort: bool = False
    """True if the node's GPU is integrated graphics. The request uses it only if it cannot get enough real GPUs."""


def with_nodes_avoided(options: Options, node_ids: Collection[str]) -> Options:
    """Returns the options with these nodes added to `avoid`, which is cut off at `MAX_NAMED_NODES` entries."""
    return attrs.evolve(options, avoid=(*options.avoid, *node_ids)[:MAX_NAMED_NODES]) if node_ids else options


def options_after_refusals(options: Options, refused: Collection[str]) -> Options:
    """Returns the placement options for a retry after some nodes have refused a claim.

    The retry avoids those nodes and has a new random seed. Each refusal also halves the sample of nodes to compare. A
    smaller sample is less likely to contain the best-looking nodes, which other callers have just filled.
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
    demand = requested_resources_on_node(node, situation.task) if run_mode is None else run_mode.demand
    preference = preference_points(node, situation.options.prefer, situation.now) if situation.options.prefer else 0
    domains = grouping_label_values_of(node.record, situation)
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
    return iter((part if gets_undersized_gpu(decision.situation, decision.node) else part.excluding_minor_gpus(),))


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
    """Yields the nodes that have room for the task or are only temporarily full, in a seeded random order.

    The full nodes come after at most `max_free_first` nodes with room. They are not left until last, because gossip is
    delayed: a node that looks full may be free, and the reverse.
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
    return [
        _with_claim_count_that_fits(decision, part, min(copies, limits.get(part.node.node_id, copies)))
        for part in parts
    ]


def count_claims_that_fit(decision: Decision, max_count: int, claim_size: Callable[[Demand], Demand]) -> int:
    """Returns how many separate claims fit on the eligible nodes now, up to `max_count`.

    `claim_size` converts the task's demand on a node to the resources that one claim takes there.
    """
    total = 0
    for node in decision.ranking.candidates:
        part = one_copy_on_node(decision, node)
        part = part._replace(demand=claim_size(part.demand))
        total += _with_claim_count_that_fits(decision, part, max_count - total).copies
        if total == max_count:
            break
    return total


def limit_weak_gpus(decision: Decision, capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Lowers each node's `capacity`, so that a group of claims uses weak GPUs only where better ones are lacking.

    Weak GPUs are of two kinds. Integrated graphics are removed first, and then GPUs that are far smaller than the
    others on their node.
    """
    if is_integrated_gpu_last_resort(decision.situation):
        capacity = limit_integrated_graphics(capacity, shape)
    without_minor_gpus = [
        _with_claim_count_that_fits(decision, part.excluding_minor_gpus(), part.copies)
        if part.may_get_minor_gpu
        else part
        for part in capacity
    ]
    return _restore_capacity_until_group_fits(without_minor_gpus, capacity, shape)


def limit_integrated_graphics(capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Returns `capacity` with only as many claims on integrated graphics as the group cannot place on real GPUs."""
    real = [part._replace(copies=0) if part.gets_integrated_graphics else part for part in capacity]
    return _restore_capacity_until_group_fits(real, capacity, shape)


def _restore_capacity_until_group_fits(
    limited: list[CopiesOnNode], capacity: list[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    """Adds back just enough capacity on weak GPUs for a group of claims to fit.

    `limited` is the nodes' capacity without their weak GPUs, and `capacity` is their full capacity. The full capacity
    is returned if `limited` is too small and the group needs a single node, or if the group does not fit at all.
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
    limited_by_id |= {part.node.node_id: part for part in _restore_capacity_in_domain(limited_parts, full_parts, shape)}
    return list(limited_by_id.values())


def _restore_capacity_in_domain(
    limited: list[CopiesOnNode], capacity: Sequence[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    """Allows more claims on the nodes of one domain, such as a rack, until a group of claims fits.

    Changes `limited` in place and returns it. `capacity` lists the same nodes in the same order, each with the most
    claims that it can take.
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
    """Restricts the use of weak GPUs on the nodes where a request will queue.

    Integrated graphics are marked as a last resort. GPUs that are far smaller than the others on their node are
    excluded unless the request needs them.

    `limits` gives, by node id, the number of claims that a node has said it can take.
    """
    if is_integrated_gpu_last_resort(decision.situation):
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
    return [_with_claim_count_that_fits(decision, part, copies, is_idle=True) for part in parts]


def capacity_if_all_return(decision: Decision, copies: int) -> list[CopiesOnNode]:
    """Returns how many claims each node could take when idle, counting cordoned and absent nodes too."""
    nodes = (*decision.eligible, *nodes_that_may_fit_later(decision.filtered.excluded, decision.situation))
    return [
        _with_claim_count_that_fits(decision, one_copy_on_node(decision, node), copies, is_idle=True) for node in nodes
    ]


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
        return _choose_nodes_to_queue_single_claim(decision, free, busy)

    # Find the domains (nodes with equal `same` labels) that could hold the whole group if their nodes were idle.
    parts = (*free, *temporarily_full_nodes(decision, view))
    domains = shape.domains_that_fit(
        [_with_claim_count_that_fits(decision, part, copies, is_idle=True) for part in parts]
    )
    if not domains:
        return []

    # Limit the number of queues: keep only the nodes that the group is most likely to use.
    kept_ids = set(reserved)
    if decision.situation.labels_needed:
        # The options constrain the labels of the group's nodes (such as one node per rack). The best nodes alone may
        # not meet that constraint, so consider all free nodes.
        if shape.apart is None:  # with anti-affinity, a node takes only one claim, which is already known to fit
            free = [_with_claim_count_that_fits(decision, part, copies) for part in free]
        kept_ids.update(part.node.node_id for part in shape.lay_out(free, now))
        domains = _sort_domains_by_claims_lacking_room(domains, free, shape)
        by_priority = _order_nodes_for_diversity(domains, shape)
    else:
        free = [_with_claim_count_that_fits(decision, part, copies) for part in free[: max(copies, MAX_WAIT_QUEUES)]]
        by_priority = domains[0]
    kept_ids.update(part.node.node_id for part in shape.lay_out(domains[0], now))
    kept_ids.update(part.node.node_id for part in by_priority[:MAX_WAIT_QUEUES])

    free_copies = {part.node.node_id: part.copies for part in free}
    kept = (part for domain in domains for part in domain if part.node.node_id in kept_ids)
    return [WaitCandidate(part, free_copies.get(part.node.node_id, 0)) for part in kept]


def _choose_nodes_to_queue_single_claim(
    decision: Decision, free: list[CopiesOnNode], full: Iterable[CopiesOnNode]
) -> list[WaitCandidate]:
    """Chooses up to `MAX_WAIT_QUEUES` nodes on which a request for a single claim should queue.

    Free nodes take up to half of the list. Full nodes come next, and further free nodes fill the rest.

    If the work is spread over a label such as `rack`, the racks that have the least of it so far come first.
    """
    free = sorted(free, key=lambda part: part.domains.placed)[:MAX_WAIT_QUEUES]
    free_nodes = [WaitCandidate(part, _with_claim_count_that_fits(decision, part, 1).copies) for part in free]
    full_nodes = [WaitCandidate(part, 0) for part in sorted(full, key=lambda part: -part.preference)]
    half = MAX_WAIT_QUEUES // 2
    nodes = free_nodes[:half] + full_nodes + free_nodes[half:]
    return sorted(nodes[:MAX_WAIT_QUEUES], key=lambda node: node.part.domains.placed)


def _sort_domains_by_claims_lacking_room(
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


def _order_nodes_for_diversity(domains: Sequence[Sequence[CopiesOnNode]], shape: GroupShape) -> list[CopiesOnNode]:
    """Orders the nodes for diversity, because a request queues only on about the first `MAX_WAIT_QUEUES` of them.

    A domain is a set of nodes, such as a rack, that could hold the whole group of claims. Each domain gets an equal
    part of the front of the list, and at least enough for the group. Within a domain, the nodes alternate between the
    values of the anti-affinity or spread label.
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


def _with_claim_count_that_fits(
    decision: Decision, part: CopiesOnNode, max_copies: int, *, is_idle: bool = False
) -> CopiesOnNode:
    """Returns `part` with the number of claims, up to `max_copies`, that fit on its node now or when it is idle."""
    stock = resource_stock_of(part.node).when_idle() if is_idle else resource_stock_of(part.node)
    binding = part.gpu_constraints(decision.situation.task.requirement)
    return part._replace(copies=allocate_copies(stock, part.demand, binding, max_copies)[0])
