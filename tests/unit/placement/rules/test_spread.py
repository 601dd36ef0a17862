"""Sets of nodes: count, spread and anti-affinity."""

from collections import Counter

import pytest
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.placement import (
    AntiAffinity,
    Options,
    Situation,
    Spread,
    Task,
    View,
    facts_of,
    find_suitable_nodes,
    select_best_node,
)

ANY = PlacementRequirement()


def names(found):
    return [record.name for record in found.nodes]


def zones(node, *where):
    return View.of([node(f"n{at}", {"zone": zone} if zone else {}, load=at * 50) for at, zone in enumerate(where)])


def test_a_set_is_all_or_nothing(node, now):
    view = zones(node, "a", "a", "b")
    assert names(find_suitable_nodes(view, ANY, now=now, options=Options(count=3))) == ["n0", "n1", "n2"]
    found = find_suitable_nodes(view, ANY, now=now, options=Options(count=4))
    assert (names(found), found.matching) == ([], 3)


def test_spread_keeps_the_numbers_of_each_place_close(node, now):
    view = zones(node, "a", "a", "a", "b", "b", "c", None)
    spread = Spread(label="zone")
    assert names(find_suitable_nodes(view, ANY, now=now, options=Options(count=3, spread=spread))) == ["n0", "n3", "n5"]
    assert names(find_suitable_nodes(view, ANY, now=now, options=Options(count=5, spread=spread))) == [
        *("n0", "n3", "n5"),
        *("n1", "n4"),
    ]
    # With six nodes, zone c would have two fewer than zone a.
    assert not find_suitable_nodes(view, ANY, now=now, options=Options(count=6, spread=spread)).nodes
    wide = Spread(label="zone", max_skew=2)
    assert len(find_suitable_nodes(view, ANY, now=now, options=Options(count=6, spread=wide)).nodes) == 6


def test_spread_counts_what_is_placed_already(node, now):
    view = zones(node, "a", "a", "b")
    options = Options(spread=Spread(label="zone", placed=("n1",)))
    assert names(find_suitable_nodes(view, ANY, now=now, options=options)) == ["n2"]


def test_anti_affinity_takes_one_node_of_each_place(node, now):
    view = zones(node, "a", "a", "b", "c", None)
    apart = AntiAffinity(label="zone")
    assert names(find_suitable_nodes(view, ANY, now=now, options=Options(count=3, anti_affinity=apart))) == [
        "n0",
        "n2",
        "n3",
    ]
    assert not find_suitable_nodes(view, ANY, now=now, options=Options(count=4, anti_affinity=apart)).nodes


def test_anti_affinity_stays_apart_from_named_nodes(node, now):
    view = zones(node, "a", "a", "b", "c")
    options = Options(anti_affinity=AntiAffinity(label="zone", apart_from=("n1", "n3")))
    assert names(find_suitable_nodes(view, ANY, now=now, options=options)) == ["n2"]


def test_a_caller_can_look_up_named_nodes_that_are_not_candidates(node, now):
    view = zones(node, "a", "a", "b")
    options = Options(anti_affinity=AntiAffinity(label="zone", apart_from=("n0",)))
    situation = Situation(Task(), now=now, options=options, capabilities_of=view.capabilities_of)
    decision = select_best_node([facts_of(view.named(name), "") for name in ("n1", "n2")], situation)
    assert [facts.name for facts in decision.eligible] == ["n2"]


def test_crossing_labels_are_searched_when_the_first_nodes_block(node, now):
    # A greedy search would take n0 (zone a, rack 1), which blocks rack 1 for the only node of zone b.
    view = View.of(
        [
            node("n0", {"zone": "a", "rack": "1"}, load=0),
            node("n1", {"zone": "a", "rack": "2"}, load=100),
            node("n2", {"zone": "b", "rack": "1"}, load=200),
        ]
    )
    options = Options(count=2, spread=Spread(label="zone"), anti_affinity=AntiAffinity(label="rack"))
    assert names(find_suitable_nodes(view, ANY, now=now, options=options)) == ["n1", "n2"]


@pytest.mark.parametrize("in_each_rack", [1, 6])
def test_a_set_that_the_first_node_blocks_is_found_all_the_same(node, now, in_each_rack):
    """The first nodes use the only rack of zone d. Without a node in d, the other zones could not get enough nodes."""
    lies = [("a", "r"), *(("a", f"a{at}") for at in range(3)), *(("b", f"b{at}") for at in range(4))]
    lies += [*(("c", f"c{at}") for at in range(3)), ("d", "r")]
    lies = [place for place in lies for _ in range(in_each_rack)]
    view = View.of(node(f"n{at:02}", {"zone": zone, "rack": rack}) for at, (zone, rack) in enumerate(lies))
    options = Options(count=7, spread=Spread(label="zone", max_skew=2), anti_affinity=AntiAffinity(label="rack"))
    found = find_suitable_nodes(view, ANY, now=now, options=options).nodes
    counts = Counter(record.capabilities.get("zone") for record in found)
    assert (len(found), counts["d"]) == (7, 1)
    assert max(counts.values()) - min(counts.values()) <= 2
    assert len({record.capabilities.get("rack") for record in found}) == 7
