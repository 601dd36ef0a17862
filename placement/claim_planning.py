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
from .index.bitsets import mask_to_flags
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

    `part.copies` is the number of claims that fit on the node when it is idle. `free_copies` is the number that fit now,
    according to gossip.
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

    Each refusal also halves the number of nodes that are compared, because the nodes that look best are those that other
    callers have just filled.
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
    """Yields the nodes that lack only amounts that can become free: `first_node_ids`, and then as the seed says."""
    asked = decision.situation
    members = view.index.candidate_index(view.here).entries
    slots = list(compress(count(), mask_to_flags(preselect_nodes(view.index, asked.task.requirement, None)[0])))
    first = mix_hash(asked.options.seed, 0) % len(slots) if slots else 0
    slots = slots[first:] + slots[:first]
    if led := {view.index.slot_of.get(node_id) for node_id in first_node_ids}:
        slots.sort(key=lambda slot: slot not in led)
    for member in filter(None, map(members.get, slots)):
        reasons = reasons_against(member.facts, asked)
        if reasons and all(is_temporary_shortage(member.facts, reason) for reason in reasons):
            yield one_copy_on_node(decision, member.facts)


def free_or_busy_nodes(decision: Decision, view: View, max_free_first: int) -> Iterator[NodeRecord]:
    """Yields the nodes that fit now or look full at the moment, in a random order that the seed determines.

    At most `max_free_first` nodes that fit come before the nodes that look full, because a stale view can be wrong about
    both kinds.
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
    """Returns how many single claims fit by the view, up to `max_count`. `claim_size`: what such a claim takes."""
    found = 0
    for node in decision.ranking.candidates:
        part = one_copy_on_node(decision, node)
        found += _with_copies_that_fit(
            decision, part._replace(demand=claim_size(part.demand)), max_count - found
        ).copies
        if found == max_count:
            break
    return found


def limit_weak_gpus(decision: Decision, capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Returns the room of `capacity_now` with only as many graphics, and then minor cards, as the copies need."""
    if uses_graphics_as_last_resort(decision.situation):
        capacity = limit_integrated_graphics(capacity, shape)
    spared = [
        _with_copies_that_fit(decision, part.excluding_minor_gpus(), part.copies) if part.may_get_minor_gpu else part
        for part in capacity
    ]
    return _top_up_capacity(spared, capacity, shape)


def limit_integrated_graphics(capacity: list[CopiesOnNode], shape: GroupShape) -> list[CopiesOnNode]:
    """Returns `capacity` with only as many claims on integrated graphics as the group cannot place on real GPUs."""
    real = [part._replace(copies=0) if part.gets_integrated_graphics else part for part in capacity]
    return _top_up_capacity(real, capacity, shape)


def _top_up_capacity(
    limited: list[CopiesOnNode], capacity: list[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    """Adds to `limited`, a part of `capacity`, what the copies need of the rest; all of it, if that is too little."""
    if shape.fits_in(limited):
        return limited
    if shape.copies == 1 or shape.strategy is Strategy.STRICT_PACK:  # any one node will do
        return capacity
    if not shape.fits_in(capacity):
        return capacity
    # A group cannot add up the room of several domains. So only the domain that lacks the fewest copies is topped up.
    by_id = {part.node.node_id: part for part in limited}
    domains = [([by_id[part.node.node_id] for part in parts], parts) for parts in shape.domains_that_fit(capacity)]
    kept, whole = max(domains, key=lambda pair: shape.max_copies_that_fit(pair[0]))
    by_id |= {part.node.node_id: part for part in _top_up_domain(kept, whole, shape)}
    return list(by_id.values())


def _top_up_domain(
    limited: list[CopiesOnNode], capacity: Sequence[CopiesOnNode], shape: GroupShape
) -> list[CopiesOnNode]:
    missing = shape.copies - shape.max_copies_that_fit(limited)
    covered = {part.domains.apart for part in limited if part.copies}
    # A spread group raises all nodes to one copy, then to two, and so on. Other groups fill one node after the other.
    level = 1 if shape.strategy is Strategy.SPREAD else shape.copies
    while missing > 0:
        for at, part in enumerate(capacity):
            if shape.apart is not None and part.domains.apart in covered:
                continue
            most = min(level, shape.max_copies_that_fit([part]))
            if (more := min(missing, most - shape.max_copies_that_fit([limited[at]]))) > 0:
                limited[at] = part._replace(copies=limited[at].copies + more)
                covered.add(part.domains.apart)
                missing -= more
        level += 1
    return limited


def limit_weak_gpus_of_candidates(
    decision: Decision, candidates: list[WaitCandidate], shape: GroupShape, limits: Mapping[str, int]
) -> list[WaitCandidate]:
    """Applies `limit_weak_gpus` to the nodes at which to wait. `limits`: the room that nodes have told, by id."""
    if uses_graphics_as_last_resort(decision.situation):
        candidates = [each._replace(is_last_resort=each.part.gets_integrated_graphics) for each in candidates]
    room = [part._replace(copies=min(free, limits.get(part.node.node_id, free))) for part, free, _ in candidates]
    return [
        WaitCandidate(old.part.excluding_minor_gpus(), new.copies) if new.spares_minor else old
        for old, new in zip(candidates, limit_weak_gpus(decision, room, shape), strict=True)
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
    """Returns the nodes at which to wait: those with room, best first, then the others; none if no group fits them.

    Of too many, those stay that have room, whose ids are `reserved`, or that an idle layout of the group would use.
    """
    copies, now = shape.copies, decision.situation.now
    free = [one_copy_on_node(decision, node) for node in decision.eligible]
    if copies == 1:
        return _wait_candidates_for_one_copy(
            decision, free, islice(temporarily_full_nodes(decision, view, reserved), MAX_WAIT_QUEUES)
        )
    parts = (*free, *temporarily_full_nodes(decision, view))
    domains = shape.domains_that_fit([_with_copies_that_fit(decision, part, copies, is_idle=True) for part in parts])
    if not domains:
        return []
    needed = set(reserved)
    if decision.situation.labels_needed:  # the best nodes may be of no use together, so all free nodes count
        if shape.apart is None:  # otherwise a node takes only the one copy that is known to fit
            free = [_with_copies_that_fit(decision, part, copies) for part in free]
        needed.update(part.node.node_id for part in shape.lay_out(free, now))
        domains = _sort_domains_by_missing_copies(domains, free, shape)
        idle = _interleave_domains(domains, shape)
    else:
        free = [_with_copies_that_fit(decision, part, copies) for part in free[: max(copies, MAX_WAIT_QUEUES)]]
        idle = domains[0]
    needed.update(part.node.node_id for part in shape.lay_out(domains[0], now))
    room = {part.node.node_id: part.copies for part in free}
    needed.update(part.node.node_id for part in idle[:MAX_WAIT_QUEUES])
    chosen = (part for domain in domains for part in domain if part.node.node_id in needed)
    return [WaitCandidate(part, room.get(part.node.node_id, 0)) for part in chosen]


def _wait_candidates_for_one_copy(
    decision: Decision, free: list[CopiesOnNode], full: Iterable[CopiesOnNode]
) -> list[WaitCandidate]:
    free = sorted(free, key=lambda part: part.domains.placed)
    nodes = [WaitCandidate(part, _with_copies_that_fit(decision, part, 1).copies) for part in free[:MAX_WAIT_QUEUES]]
    full = sorted(full, key=lambda part: -part.preference)
    nodes[MAX_WAIT_QUEUES // 2 : MAX_WAIT_QUEUES // 2] = [WaitCandidate(part, 0) for part in full]
    return sorted(nodes[:MAX_WAIT_QUEUES], key=lambda node: node.part.domains.placed)


def _sort_domains_by_missing_copies(
    domains: list[Sequence[CopiesOnNode]], free: Sequence[CopiesOnNode], shape: GroupShape
) -> list[Sequence[CopiesOnNode]]:
    """Sorts the domains of `same` by the number of copies for which they lack room now."""
    if len(domains) == 1:
        return domains
    most = {
        parts[0].domains.same: shape.max_copies_that_fit(parts)
        for parts in group_by_domain(free, lambda it: it.domains.same)
    }
    return sorted(domains, key=lambda parts: max(0, shape.copies - most.get(parts[0].domains.same, 0)))


def _interleave_domains(domains: Sequence[Sequence[CopiesOnNode]], shape: GroupShape) -> list[CopiesOnNode]:
    """Orders the nodes of the domains of `same`, so that the first `MAX_WAIT_QUEUES` nodes allow many layouts.

    Each domain gets its share of these places, and at least enough for one layout. Within a domain, the domains of
    spread and anti-affinity take turns.
    """
    share = max(shape.copies, MAX_WAIT_QUEUES // len(domains))
    first: list[CopiesOnNode] = []
    rest: list[CopiesOnNode] = []
    for parts in domains[:MAX_WAIT_QUEUES]:
        inner = group_by_domain(parts, lambda part: part.domains.apart if shape.apart else part.domains.spread)
        rounds = islice(zip_longest(*inner), MAX_WAIT_QUEUES)
        in_turns: list[CopiesOnNode] = [part for each in rounds for part in each if part is not None]
        first += in_turns[:share]
        rest += in_turns[share:]
    return first + rest


def _with_copies_that_fit(
    decision: Decision, part: CopiesOnNode, max_copies: int, *, is_idle: bool = False
) -> CopiesOnNode:
    """Returns `part` with the number of claims that fit on its node, up to `max_copies`: now, or when the node is idle."""
    stock = resource_stock_of(part.node).when_idle() if is_idle else resource_stock_of(part.node)
    binding = part.gpu_constraints(decision.situation.task.requirement)
    return part._replace(copies=allocate_copies(stock, part.demand, binding, max_copies)[0])
