"""Placement by key: all agents that know the same nodes choose the same node, and few keys move when a node changes."""

from collections import Counter

import pytest
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.placement import NodeState, OptionRefused, Options, Pick, Spread, Task, View, find_suitable_nodes, place

ANY = PlacementRequirement()
KEYS = [f"actor-{number}" for number in range(60)]


def order(view, key, now, limit=None, requirement=ANY):
    found = find_suitable_nodes(view, requirement, limit, now=now, options=Options(key=key))
    return [record.name for record in found.nodes]


def homes(view, now):
    return {key: order(view, key, now, 1)[0] for key in KEYS}


@pytest.fixture
def view(node):
    return View.of([node(f"n{at}", {"zone": "ab"[at % 2]}) for at in range(6)], here="n0")


def test_the_node_order_for_a_key_is_independent_of_load_and_of_the_querying_node(view, node, now):
    before = {key: order(view, key, now) for key in KEYS}
    busy = view.replace(node("n4", {"zone": "a"}, load=9000, free=200))
    other = View.of(reversed(view.records), here="n3")
    assert before == {key: order(busy, key, now) for key in KEYS} == {key: order(other, key, now) for key in KEYS}
    assert len({tuple(names) for names in before.values()}) > len(KEYS) // 2


def test_removing_a_node_moves_only_its_keys_each_to_the_next_node_in_order(view, node, now):
    before = {key: order(view, key, now) for key in KEYS}
    dead = view.replace(node("n3", {"zone": "b"}, state=NodeState.DEAD))
    for after in (homes(view.remove("n3"), now), homes(dead, now)):
        assert after == {key: next(name for name in names if name != "n3") for key, names in before.items()}
    joined = homes(view.replace(node("new", {})), now)
    assert {joined[key] for key in KEYS if joined[key] != before[key][0]} == {"new"}


def test_keys_are_distributed_in_proportion_to_node_weights(node, now):
    view = View.of([node("full", {}), node("half", {}, weight=50), node("none", {}, weight=0)])
    taken = Counter(order(view, str(number), now, 1)[0] for number in range(600))
    assert 1.6 < taken["full"] / taken["half"] < 2.5
    assert not taken["none"]
    # The cached answer from before the weight changed must not be used.
    even = view.replace(node("half", {}))
    taken = Counter(order(even, str(number), now, 1)[0] for number in range(600))
    assert 0.8 < taken["full"] / taken["half"] < 1.25


def test_find_and_place_give_the_same_node_order_for_a_key_under_a_requirement(view, now):
    zone = PlacementRequirement().equals("zone", "a")
    for key in KEYS:
        decision = place(view, Task(requirement=zone), now=now, options=Options(key=key, count=2))
        assert [facts.name for facts in decision.chosen] == order(view, key, now, 2, zone)
        assert (decision.runner_up.name, decision.decided_by) == (order(view, key, now, 3, zone)[2], "key")
        assert [name for name in order(view, key, now) if name in {"n0", "n2", "n4"}] == order(view, key, now, 9, zone)


def test_two_replicas_of_a_key_are_spread_across_zones(view, now):
    options = Options(key="actor-1", count=2, spread=Spread(label="zone"))
    chosen = place(view, Task(), now=now, options=options).chosen
    assert {facts.capabilities.get("zone") for facts in chosen} == {"a", "b"}
    assert chosen[0].name == order(view, "actor-1", now)[0]


def test_a_hash_key_combined_with_a_pick_strategy_is_refused():
    with pytest.raises(OptionRefused, match="expected no key when `pick`"):
        Options(key="a", pick=Pick.SPREAD)
