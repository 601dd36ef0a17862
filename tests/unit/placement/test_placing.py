from collections import Counter

import pytest
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.placement import (
    NodeState,
    Options,
    Pick,
    Policy,
    RankPolicy,
    Spread,
    Task,
    View,
    place,
)


def fleet(node, count=20):
    return View.of([node(f"n{at:02}", {"ram_limit_mb": 64000}, free=2000 + 1500 * at) for at in range(count)])


def test_the_default_pick_chooses_the_top_ranked_node(node, now):
    decision = place(fleet(node), Task(), now=now)
    assert decision.node.node_id == decision.eligible[0].node_id
    assert decision.runner_up.node_id == decision.eligible[1].node_id
    assert decision.decided_by == "allocatable_ram"
    assert (decision.ok, decision.is_local, decision.seed) == (True, False, 0)


def test_the_seed_breaks_ties_between_equal_nodes(node, now):
    view = View.of([node(f"n{at}", {}) for at in range(8)])
    taken = {place(view, Task(), now=now, options=Options(seed=seed)).node.name for seed in range(40)}
    assert len(taken) == 8
    exact = Policy(rank=RankPolicy.exact)
    assert {place(view, Task(), policy=exact, now=now, options=Options(seed=seed)).node.name for seed in range(9)} == {
        "n0"
    }


def test_the_two_choices_pick_favours_better_nodes_and_never_takes_the_worst(node, now):
    view = fleet(node)
    options = [Options(seed=seed, pick=Pick.TWO_CHOICES) for seed in range(300)]
    taken = Counter(place(view, Task(), now=now, options=option).node.name for option in options)
    again = Counter(place(view, Task(), now=now, options=option).node.name for option in options)
    assert taken == again
    assert len(taken) > 12
    # The worst node always loses the comparison.
    assert "n00" not in taken
    assert taken["n19"] > taken["n02"]


def test_the_spread_pick_chooses_every_eligible_node_for_some_seed(node, now):
    options = [Options(seed=seed, pick=Pick.SPREAD) for seed in range(200)]
    taken = {place(fleet(node), Task(), now=now, options=option).node.name for option in options}
    assert taken == {record.name for record in fleet(node)}


@pytest.mark.parametrize("way", [Pick.BEST, Pick.TWO_CHOICES, Pick.SPREAD])
def test_a_multi_node_placement_picks_distinct_nodes_evenly_across_zones(node, now, way):
    view = View.of([node(f"n{at}", {"zone": "ab"[at % 2]}) for at in range(8)])
    options = Options(count=4, spread=Spread(label="zone"), pick=way, seed=7)
    chosen = place(view, Task(), now=now, options=options).chosen
    assert len({held.node_id for held in chosen}) == 4
    assert Counter(held.capabilities.get("zone") for held in chosen) == {"a": 2, "b": 2}
    assert not place(view, Task(), now=now, options=Options(count=9, pick=way)).ok


def test_the_local_node_is_preferred_within_a_margin_of_score(node, now):
    view = View.of([node("far", {}, free=15000), node("here", {}, free=500)], here="here")
    gap = 30 - 1 - 10
    assert place(view, Task(), now=now).node.name == "far"
    assert place(view, Task(), now=now, options=Options(prefer_local=gap - 1)).node.name == "far"
    assert place(view, Task(), now=now, options=Options(prefer_local=gap)).node.name == "here"


def test_a_fallback_replaces_a_requirement_that_no_node_satisfies(node, now):
    view = View.of([node("a", {"zone": "x"})])
    none, some = PlacementRequirement().has("none"), PlacementRequirement().equals("zone", "x")
    decision = place(view, Task(requirement=none), now=now, options=Options(fallbacks=(none, some)))
    assert (decision.node.name, decision.fallback) == ("a", 1)
    failed = place(view, Task(requirement=none), now=now, options=Options(fallbacks=(none,)))
    assert (failed.ok, failed.fallback) == (False, None)


def test_placement_uses_a_suspected_node_only_as_a_last_resort(node, now):
    suspect = node("a", {}, free=15000, state=NodeState.SUSPECT)
    view = View.of([suspect, node("b", {}, free=2000, age=500)])
    assert place(view, Task(), now=now).node.name == "b"
    assert place(view, Task(min_free_ram_mb=9000), now=now).node.name == "a"
    assert not place(view, Task(min_free_ram_mb=9000), now=now, options=Options(strict=True)).ok
