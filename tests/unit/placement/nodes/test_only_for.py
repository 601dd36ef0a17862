"""Which work asks for a node with `only_for`. The index and the rules must agree on each requirement."""

import copy
import pickle

import attrs
import pytest
from shoal.agent.client.shared_nodes import build_result
from shoal.agent.client.values import Node
from shoal.agent.client.values.outcome import ShownNode
from shoal.agent.cluster.record_maps import record_from_map, record_to_map
from shoal.agent.embedding.node_values import record_to_node
from shoal.agent.queries.node_maps import NodeSerializer
from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.placement import NodeRecord, Options, Preference, Task, View, filter_candidates, find_suitable_nodes, place
from shoal.placement.nodes.only_for import is_admitted_by_only_for_setting, only_for_term_text
from shoal.placement.nodes.runtimes import Runtime

DESK = NodeRecord(
    node_id="d1",
    name="desk",
    only_for="owner",
    capabilities=NodeCapabilities({"owner": "ann", "cpu_count": 8}),
    runtimes=(Runtime(name="ray", instance="r", handle="h"),),
    vitals_at=0.0,
)
ASKING = (
    *("owner", "has(owner)", "owner=ann", "owner in (ann, bob)", "node.name=desk", "node.name in (desk, box)"),
    *("owner | !owner", "(owner, node.age<=60) | cpu_count>=99", "runtime(ray), owner", "((owner)), (cpu_count>=1)"),
    "(node.id=d1), (has(owner) or lacks(owner))",
)
STRAY = (
    *("", "cpu_count>=8", "owner!=bob", "owner not in (bob)", "owner=a*", "node.name!=box", "node.name=d*"),
    *("node.id=d1", "runtime(ray)", "owner=bob | cpu_count>=1", "node.name=box | cpu_count>=1"),
    *("(owner, cpu_count>=99) | cpu_count>=1", "(owner, node.age>=60) | cpu_count>=1"),
)


def offers(node, text, **options):
    """Returns how many nodes each way of choosing offers."""
    view, wanted = View.of([node]), parse_requirement(text)
    given = {"options": Options(**options)} if options else {}
    found = find_suitable_nodes(view, wanted, now=1.0, **given)
    return {len(found.nodes), found.matching, len(place(view, Task(requirement=wanted), now=1.0, **given).eligible)}


@pytest.mark.parametrize("text", [*ASKING, *STRAY])
def test_a_dedicated_node_is_offered_only_to_requirements_that_ask_for_its_label(text):
    assert offers(attrs.evolve(DESK, only_for=""), text) == {1}
    expected = int(text in ASKING)
    assert offers(DESK, text) == offers(DESK, text, key="k") == {expected}
    assert len(filter_candidates([DESK], Task(requirement=parse_requirement(text))).eligible) == expected


def test_a_fallback_unlocks_a_dedicated_node_but_a_preference_does_not():
    owner = parse_requirement("owner")
    assert offers(DESK, "cpu_count>=1", fallbacks=(owner,)) == {1}
    assert offers(DESK, "cpu_count>=1", prefer=(Preference(requirement=owner),)) == {0}


@pytest.mark.parametrize("value", [True, False, 0, 7, "7", "true", "Ann Lee", "a*", ""])
def test_the_suggested_requirement_unlocks_a_dedicated_node_for_any_label_value(value):
    node = attrs.evolve(DESK, capabilities=NodeCapabilities({"owner": value}))
    assert is_admitted_by_only_for_setting(node, parse_requirement(only_for_term_text(node)), 0.0)


def test_client_node_objects_keep_only_for_when_copied_or_pickled():
    maps = NodeSerializer(labels=True, now=1.0, here="")
    row = maps.as_map(DESK)
    (found,) = build_result("find", {"compact": [maps.pack_compact_rows([DESK])], "matching": 1})
    for node in (Node.of(row), ShownNode.of_answer({"node": row}), found, record_to_node(DESK, 1.0, "")):
        for each in (node, node._replace(weight=1), copy.deepcopy(node), pickle.loads(pickle.dumps(node))):
            assert each.only_for == "owner"
            assert not filter_candidates([each], Task()).eligible
            assert filter_candidates([each], Task(requirement=parse_requirement("owner"))).eligible


def test_a_dedicated_nodes_record_round_trips():
    plain = record_to_map(DESK, with_capabilities=True)
    assert record_from_map(plain, None) == DESK
