"""Decides which nodes are asked for a claim: one after the other for one copy, and as a plan for a group.

A view is always a little old. So the best node may refuse, and a node that looks full may have room. The owners decide;
this module only says whom to ask.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, count, islice, zip_longest
from typing import NamedTuple

import attrs

from .explain.feasibility import may_return
from .groups.copies_on_node import Fallback, Part, domains_of
from .groups.shape import GroupShape
from .groups.strategies import Strategy
from .index.bitsets import selectors
from .index.preselect import admitted
from .index.view import View
from .nodes.domains import by_domain
from .nodes.facts import NodeFacts
from .nodes.matching import preference_points
from .nodes.node_record import NodeRecord
from .nodes.node_stock import stock_of
from .request.options import MAX_NAMED, Options
from .resources.demand import Demand
from .resources.fit import copies_that_fit
from .rules.filter import can_pass, reasons_against
from .rules.hashing import mix, node_hash
from .rules.integrated_graphics import takes_graphics_last
from .rules.resource_keys import gets_minor_card
from .rules.running import own_demand_on
from .rules.select import Decision
from .rules.transient_nodes import prefers_lasting_node

# Limit of nodes to ask for one claim. Each refusal takes a round trip, and shows that the view is out of date.
TRIES = 8
# Limit of nodes at which a wait group waits, unless its copies need more. Each of them costs renewals.
MAX_LINES = 64


class CandidateNode(NamedTuple):
    """A node at which to wait. `part` has the copies that fit when it is idle; `room`: those that fit by the view."""

    part: Part
    room: int
    is_last_resort: bool = False
    """True for graphics that a group takes only for the copies that find no real GPU."""


def avoiding(options: Options, node_ids: Collection[str]) -> Options:
    """Returns options that also avoid these nodes, as far as the limit allows."""
    return attrs.evolve(options, avoid=(*options.avoid, *node_ids)[:MAX_NAMED]) if node_ids else options


def after_refusals(options: Options, refused: Collection[str]) -> Options:
    """Returns the options for the next try.

    Each refusal halves the sample: the nodes that look best are those that other callers have just filled.
    """
    if not refused:
        return options
    sample = max(2, options.sample >> len(refused))
    return attrs.evolve(avoiding(options, refused), sample=sample, seed=mix(options.seed, len(refused)))


def part_on(decision: Decision, node: NodeFacts) -> Part:
    assert node.record is not None  # noqa: S101 - the facts of a view are made of its records
    asked = decision.situation
    way = asked.way_to_claim(node)
    demand = own_demand_on(node, asked.task) if way is None else way.demand
    preference = preference_points(node, asked.options.prefer, asked.now) if asked.options.prefer else 0
    domains = domains_of(node.record, asked)
    return Part(
        node.record,
        demand or Demand(),
        way=way,
        preference=preference,
        domains=domains,
        fallback=fallback_of(decision),
        prefers_lasting_node=prefers_lasting_node(asked, node),
    )


def fallback_of(decision: Decision) -> Fallback | None:
    return None if decision.fallback is None else Fallback(decision.fallback, decision.situation.task.requirement)


def whom_to_ask(decision: Decision, view: View) -> Iterator[Part]:
    """Yields the chosen node; without one, the nodes that only look full, because the view may lack a release."""
    if decision.node is None:
        return looking_full(decision, view)
    part = part_on(decision, decision.node)
    return iter((part if gets_minor_card(decision.situation, decision.node) else part.sparing_minor(),))


def looking_full(decision: Decision, view: View, leading: Collection[str] = ()) -> Iterator[Part]:
    """Yields the nodes that lack only amounts that can become free: the `leading` ones, and then as the seed says."""
    asked = decision.situation
    members = view.index.candidates(view.here).members
    slots = list(compress(count(), selectors(admitted(view.index, asked.task.requirement, None)[0])))
    first = mix(asked.options.seed, 0) % len(slots) if slots else 0
    slots = slots[first:] + slots[:first]
    if led := {view.index.slot_of.get(node_id) for node_id in leading}:
        slots.sort(key=lambda slot: slot not in led)
    for member in filter(None, map(members.get, slots)):
        reasons = reasons_against(member.facts, asked)
        if reasons and all(can_pass(member.facts, reason) for reason in reasons):
            yield part_on(decision, member.facts)


def could_serve(decision: Decision, view: View, leading: int) -> Iterator[NodeRecord]:
    """Yields the nodes that fit or only look full, in an order that follows from the seed.

    At most `leading` nodes that fit come before those that look full, because a stale view is wrong about both.
    """
    records = (node.record for node in decision.ranking.candidates if node.record is not None)
    fitting = sorted(records, key=lambda node: mix(decision.seed, node_hash(node.node_id)))
    return chain(fitting[:leading], (part.node for part in looking_full(decision, view)), fitting[leading:])


def room_now(decision: Decision, copies: int, limits: Mapping[str, int]) -> list[Part]:
    """Returns the nodes that fit, best first, each with the copies that it has room for. `limits`: by node id."""
    parts = (part_on(decision, node) for node in decision.eligible)
    return [_with_room(decision, part, min(copies, limits.get(part.node.node_id, copies))) for part in parts]


def count_room(decision: Decision, most: int, sized: Callable[[Demand], Demand]) -> int:
    """Returns how many single claims fit by the view, up to `most`. `sized` returns what such a claim takes."""
    found = 0
    for node in decision.ranking.candidates:
        part = part_on(decision, node)
        found += _with_room(decision, part._replace(demand=sized(part.demand)), most - found).copies
        if found == most:
            break
    return found


def with_fewest_minor(decision: Decision, room: list[Part], shape: GroupShape) -> list[Part]:
    """Returns the room of `room_now` with only as many graphics, and then minor cards, as the copies need."""
    if takes_graphics_last(decision.situation):
        room = with_fewest_graphics(room, shape)
    spared = [_with_room(decision, part.sparing_minor(), part.copies) if part.may_get_minor else part for part in room]
    return _topped_up(spared, room, shape)


def with_fewest_graphics(room: list[Part], shape: GroupShape) -> list[Part]:
    real = [part._replace(copies=0) if part.gets_graphics else part for part in room]
    return _topped_up(real, room, shape)


def _topped_up(spared: list[Part], room: list[Part], shape: GroupShape) -> list[Part]:
    """Adds to `spared`, a part of the `room`, what the copies need of the rest; all of it, if the room is too small."""
    if shape.holds(spared):
        return spared
    if shape.copies == 1 or shape.strategy is Strategy.STRICT_PACK:  # any one node will do
        return room
    if not shape.holds(room):
        return room
    # A group cannot add up the room of several domains. So only the domain that lacks the fewest copies is topped up.
    by_id = {part.node.node_id: part for part in spared}
    domains = [([by_id[part.node.node_id] for part in parts], parts) for parts in shape.holding_domains(room)]
    kept, whole = max(domains, key=lambda pair: shape.most_copies(pair[0]))
    by_id |= {part.node.node_id: part for part in _topped_up_domain(kept, whole, shape)}
    return list(by_id.values())


def _topped_up_domain(spared: list[Part], room: Sequence[Part], shape: GroupShape) -> list[Part]:
    missing = shape.copies - shape.most_copies(spared)
    covered = {part.domains.apart for part in spared if part.copies}
    # A spread group raises all nodes to one copy, then to two, and so on. Other groups fill one node after the other.
    level = 1 if shape.strategy is Strategy.SPREAD else shape.copies
    while missing > 0:
        for at, part in enumerate(room):
            if shape.apart is not None and part.domains.apart in covered:
                continue
            most = min(level, shape.most_copies([part]))
            if (more := min(missing, most - shape.most_copies([spared[at]]))) > 0:
                spared[at] = part._replace(copies=spared[at].copies + more)
                covered.add(part.domains.apart)
                missing -= more
        level += 1
    return spared


def sparing_candidates(
    decision: Decision, candidates: list[CandidateNode], shape: GroupShape, limits: Mapping[str, int]
) -> list[CandidateNode]:
    """Applies `with_fewest_minor` to the nodes at which to wait. `limits`: the room that nodes have told, by id."""
    if takes_graphics_last(decision.situation):
        candidates = [each._replace(is_last_resort=each.part.gets_graphics) for each in candidates]
    room = [part._replace(copies=min(free, limits.get(part.node.node_id, free))) for part, free, _ in candidates]
    return [
        CandidateNode(old.part.sparing_minor(), new.copies) if new.spares_minor else old
        for old, new in zip(candidates, with_fewest_minor(decision, room, shape), strict=True)
    ]


def room_if_idle(decision: Decision, view: View, copies: int) -> list[Part]:
    """Returns the nodes that could ever fit, each with the copies that it has room for when nothing runs on it."""
    parts = (*(part_on(decision, node) for node in decision.eligible), *looking_full(decision, view))
    return [_with_room(decision, part, copies, is_idle=True) for part in parts]


def room_at_best(decision: Decision, copies: int) -> list[Part]:
    """Returns the same as `room_if_idle`, if also the nodes that are cordoned or away took work again."""
    nodes = (*decision.eligible, *may_return(decision.filtered.excluded, decision.situation))
    return [_with_room(decision, part_on(decision, node), copies, is_idle=True) for node in nodes]


def candidates_for(decision: Decision, view: View, shape: GroupShape, reserved: Collection[str]) -> list[CandidateNode]:
    """Returns the nodes at which to wait: those with room, best first, then the others; none if no group fits them.

    Of too many, those stay that have room, whose ids are `reserved`, or that an idle layout of the group would use.
    """
    copies, now = shape.copies, decision.situation.now
    free = [part_on(decision, node) for node in decision.eligible]
    if copies == 1:
        return _candidates_for_one(decision, free, islice(looking_full(decision, view, reserved), MAX_LINES))
    parts = (*free, *looking_full(decision, view))
    domains = shape.holding_domains([_with_room(decision, part, copies, is_idle=True) for part in parts])
    if not domains:
        return []
    needed = set(reserved)
    if decision.situation.labels_needed:  # the best nodes may be of no use together, so all free nodes count
        if shape.apart is None:  # otherwise a node takes only the one copy that is known to fit
            free = [_with_room(decision, part, copies) for part in free]
        needed.update(part.node.node_id for part in shape.lay_out(free, now))
        domains = _nearest_first(domains, free, shape)
        idle = _useful_first(domains, shape)
    else:
        free = [_with_room(decision, part, copies) for part in free[: max(copies, MAX_LINES)]]
        idle = domains[0]
    needed.update(part.node.node_id for part in shape.lay_out(domains[0], now))
    room = {part.node.node_id: part.copies for part in free}
    needed.update(part.node.node_id for part in idle[:MAX_LINES])
    chosen = (part for domain in domains for part in domain if part.node.node_id in needed)
    return [CandidateNode(part, room.get(part.node.node_id, 0)) for part in chosen]


def _candidates_for_one(decision: Decision, free: list[Part], full: Iterable[Part]) -> list[CandidateNode]:
    free = sorted(free, key=lambda part: part.domains.placed)
    nodes = [CandidateNode(part, _with_room(decision, part, 1).copies) for part in free[:MAX_LINES]]
    full = sorted(full, key=lambda part: -part.preference)
    nodes[MAX_LINES // 2 : MAX_LINES // 2] = [CandidateNode(part, 0) for part in full]
    return sorted(nodes[:MAX_LINES], key=lambda node: node.part.domains.placed)


def _nearest_first(domains: list[Sequence[Part]], free: Sequence[Part], shape: GroupShape) -> list[Sequence[Part]]:
    """Sorts the domains of `same` by the number of copies for which they lack room now."""
    if len(domains) == 1:
        return domains
    most = {parts[0].domains.same: shape.most_copies(parts) for parts in by_domain(free, lambda it: it.domains.same)}
    return sorted(domains, key=lambda parts: max(0, shape.copies - most.get(parts[0].domains.same, 0)))


def _useful_first(domains: Sequence[Sequence[Part]], shape: GroupShape) -> list[Part]:
    """Orders the nodes of the domains of `same`, so that the first `MAX_LINES` nodes allow many layouts.

    Each domain gets its share of these places, and at least enough for one layout. Within a domain, the domains of
    spread and anti-affinity take turns.
    """
    share = max(shape.copies, MAX_LINES // len(domains))
    first: list[Part] = []
    rest: list[Part] = []
    for parts in domains[:MAX_LINES]:
        inner = by_domain(parts, lambda part: part.domains.apart if shape.apart else part.domains.spread)
        rounds = islice(zip_longest(*inner), MAX_LINES)
        in_turns: list[Part] = [part for each in rounds for part in each if part is not None]
        first += in_turns[:share]
        rest += in_turns[share:]
    return first + rest


def _with_room(decision: Decision, part: Part, most: int, *, is_idle: bool = False) -> Part:
    stock = stock_of(part.node).idle() if is_idle else stock_of(part.node)
    binding = part.binding(decision.situation.task.requirement)
    return part._replace(copies=copies_that_fit(stock, part.demand, binding, most)[0])
