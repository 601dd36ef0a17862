"""With spread and anti-affinity together, a query gives the set that trying every order of the nodes would give."""

from collections import Counter
from random import Random

import pytest
from shoal.capabilities import NodeCapabilities, PlacementRequirement
from shoal.placement import AntiAffinity, NodeRecord, NodeState, Options, Spread, View, find_suitable_nodes


def first_valid_set(places, placed, count, max_skew):
    """Backtracks through `places`, the (zone, rack) of each node in rank order. Returns the set and its dead ends."""
    dead_ends = set()

    def completed(taken):
        if len(taken) == count:
            return taken
        if frozenset(taken) in dead_ends:
            return None
        sizes = Counter(places[at][0] for at in (*placed, *taken))
        smallest = min(sizes[zone] for zone, _ in places)
        racks = {places[at][1] for at in taken}
        for at, (zone, rack) in enumerate(places):
            if rack not in racks and sizes[zone] + 1 - smallest <= max_skew and (found := completed([*taken, at])):
                return found
        dead_ends.add(frozenset(taken))
        return None

    return completed([]) or [], len(dead_ends)


def found_set(places, placed, count, max_skew):
    """Asks `find`. Equal nodes rank by name, and so in the order of `places`."""
    view = View.of(
        NodeRecord(
            node_id=f"{at:032x}",
            name=f"n{at:04}",
            state=NodeState.ALIVE,
            capabilities=NodeCapabilities({"zone": zone, "rack": rack}),
        )
        for at, (zone, rack) in enumerate(places)
    )
    spread = Spread(label="zone", max_skew=max_skew, placed=[f"n{at:04}" for at in placed])
    options = Options(count=count, spread=spread, anti_affinity=AntiAffinity(label="rack"))
    found = find_suitable_nodes(view, PlacementRequirement(), now=0.0, options=options)
    return [int(node.name[1:]) for node in found.nodes]


@pytest.mark.parametrize("seed", range(4))
def test_spread_with_anti_affinity_picks_the_same_nodes_as_a_backtracking_search(seed):
    chance, outcomes = Random(seed), Counter()
    for _ in range(400):
        zones, racks = ["a", 1, "b", 2][: chance.randint(1, 4)], range(chance.randint(2, 8))
        places = [(chance.choice(zones), chance.choice(racks)) for _ in range(chance.randint(3, 13))]
        placed = chance.sample(range(len(places)), chance.choice((0, 0, 1, 3)))
        count = max(1, len({rack for _, rack in places}) - chance.choice((0, 0, 1, 2)))
        case = places, placed, count, chance.choice((1, 1, 2, 3))
        expected, dead_ends = first_valid_set(*case)
        assert found_set(*case) == expected, case
        outcomes[bool(expected), bool(dead_ends)] += 1
    assert outcomes[True, True] >= 5, "too few sets that a greedy choice misses"
    assert outcomes[False, True] >= 5, "too few refusals"


def test_zone_spread_with_one_node_in_the_second_zone_places_three_nodes_but_not_eight():
    places = [*(("hall", rack) for rack in range(1000)), ("office", "desk")]
    assert found_set(places, (), 3, 1) == [0, 1000, 1]
    assert found_set(places, (), 8, 1) == []


def test_spread_is_refused_when_zones_share_too_few_racks_for_rack_anti_affinity():
    places = [*(("a", rack) for rack in range(300)), *((zone, f"s{rack}") for zone in "bc" for rack in range(9))]
    assert len(found_set(places, (), 14, 1)) == 14
    assert found_set(places, (), 15, 1) == []


def test_valid_node_set_is_found_even_if_a_greedy_choice_of_the_best_nodes_would_fail():
    shared = [(zone, rack) for zone in "ab" for rack in range(40)]
    places = [*shared, *(("a", rack) for rack in range(40, 80))]
    assert sorted(found_set(places, (), 80, 1)) == list(range(40, 120))
