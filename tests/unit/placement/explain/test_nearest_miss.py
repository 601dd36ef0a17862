"""The node that comes nearest to fitting, which a refusal names first."""

import pytest
from shoal.capabilities import DeviceGroup, parse_requirement
from shoal.placement import Demand, NodeState, Options, Task, View, explain_decision, place
from shoal.placement.explain.nearest_miss import closest_excluded_node
from shoal.placement.nodes.node_record import Schedulable

GIB = 1024


@pytest.fixture
def node(node):
    def with_cards(name, count=0, mb=0, labels=None, **fields):
        devices = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=mb, count=count)] if count else []
        return node(name, {"gpu_count": count, "gpu_vram_mb": mb, **(labels or {})}, devices=devices, **fields)

    return with_cards


@pytest.fixture
def refuse(now):
    def refuse(nodes, requirement="", options=None, **amounts):
        view, task = View.of(nodes), Task(requirement=parse_requirement(requirement), demand=Demand(**amounts))
        decision = place(view, task, now=now, options=options or Options())
        return closest_excluded_node(decision.filtered.excluded, decision.situation)[0].name, explain_decision(
            decision, view
        )

    return refuse


@pytest.mark.parametrize(
    ("requirement", "amounts"),
    [
        ("", {"gpu_milli": 1000, "gpu_memory_mb": 90 * GIB}),
        ("", {"gpu_memory_mb": 90 * GIB}),
        ("", {"gpu_milli": 4000, "gpu_memory_mb": 70 * GIB}),
        ("gpu[vram_mb>=90GiB]", {"cpus_milli": 1000}),
        ("gpu_vram_mb>=90GiB", {"cpus_milli": 1000}),
    ],
)
def test_the_node_with_the_smallest_gpu_shortfall_is_the_nearest_miss(node, refuse, requirement, amounts):
    nodes = [node("a-small", 3, 15360), node("large", 2, 81559), node("b-none")]
    nearest, explanation = refuse(nodes, requirement, **amounts)
    assert (nearest, explanation.near_misses[0].node.name) == ("large", "large")


def test_a_cordoned_node_can_still_be_the_nearest_miss(node, refuse):
    nodes = [node(f"a{at}", 1, 15360) for at in range(30)]
    nodes.append(node("large", 1, 81559, schedulable=Schedulable.CORDONED))
    assert refuse(nodes, gpu_milli=1000, gpu_memory_mb=90 * GIB)[0] == "large"


def test_an_avoided_node_is_never_the_nearest_miss(node, refuse):
    nodes = [node("avoided", 4, 81559), node("small", 1, 15360)]
    assert refuse(nodes, options=Options(avoid=("avoided",)), gpu_milli=2000, cpus_milli=64000)[0] == "small"


def test_nearest_miss_prefers_a_cordoned_node_then_a_dead_node_then_an_undersized_node(node, refuse):
    small, dead = node("a-small", 1, 15360), node("dead", 2, 15360, state=NodeState.DEAD)
    cordoned = node("later", 2, 15360, schedulable=Schedulable.CORDONED)
    assert refuse([small, dead, cordoned], gpu_milli=2000)[0] == "later"
    assert refuse([small, dead], gpu_milli=2000)[0] == "dead"
    assert refuse([small, dead], gpu_milli=3000)[0] == "a-small"


def test_a_node_that_lacks_two_required_labels_is_counted_once_in_the_totals(node, refuse):
    nodes = [node("a"), node("b", labels={"rack": "b"})]
    _, explanation = refuse(nodes, options=Options(same=("rack", "row")), cpus_milli=1000)
    assert [(total.count, total.names) for total in explanation.totals] == [(2, ("a", "b"))]
