"""Jobs and workers leave a transient node for a node that is as good."""

import pickle

import attrs
import pytest
from shoal.capabilities import DeviceGroup, parse_requirement
from shoal.placement import Demand, Options, Pick, Policy, Preference, Spread, Task, View, explain_placement, place
from shoal.placement.claims.capacity import capacity_now
from shoal.placement.claims.shape import GroupShape
from shoal.placement.claims.strategies import Strategy
from shoal.placement.wire.requests import task_from_map

CPU, GPU = Task(demand=Demand(cpus_milli=1000)), Task(demand=Demand(gpu_milli=1000))
MODEL = task_from_map({"model": "qwen3:8b"})
CARD = DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24000)
JOB, WORKER = {"job_user": "ann"}, {"is_worker": True}


@pytest.fixture
def machine(node):
    def machine(name, cpus=4, devices=(CARD,), **more):
        labels = {"ram_limit_mb": 128000, "cpu_usable_milli": 1000 * cpus, "rack": name, "agent_version": "0.16.0"}
        return node(name, labels, free=128000, devices=list(devices), **more)

    return machine


@pytest.fixture
def program(machine):
    return machine("program", cpus=64, is_transient=True)


@pytest.fixture
def decide(now):
    return lambda nodes, task, **options: place(
        View.of(nodes), task, policy=Policy.agent, now=now, options=Options(**options)
    )


@pytest.mark.parametrize("pick", list(Pick))
@pytest.mark.parametrize("work", [JOB, WORKER])
@pytest.mark.parametrize("task", [Task(), CPU, GPU, MODEL])
def test_every_pick_strategy_prefers_a_permanent_node_to_ephemeral_nodes(decide, machine, task, work, pick):
    programs = [machine(f"program{at}", cpus=64, is_transient=True) for at in range(40)]  # more than a sample holds
    for seed in range(3):
        decision = decide([*programs, machine("server", is_embedded=True)], task, pick=pick, seed=seed, **work)
        assert decision.node.name == decision.eligible[0].name == "server"
    assert decide(programs, task, pick=pick, **work).ok


def test_a_decision_reports_transient_as_the_deciding_criterion_even_after_pickling(decide, machine, program):
    decision = decide([program, machine("server")], Task(), **JOB)
    for each in decision, pickle.loads(pickle.dumps(decision)):
        assert (each.node.name, each.runner_up.name, each.decided_by) == ("server", "program", "transient")


def test_an_explanation_pickled_by_an_older_release_loads_with_prefers_lasting_node_false(program):
    (eligible,) = explain_placement([program], Task()).eligible
    state = eligible.__getstate__()
    del state["prefers_lasting_node"]
    old = object.__new__(type(eligible))
    old.__setstate__(state)
    assert pickle.loads(pickle.dumps(old)).prefers_lasting_node is False


def test_plain_claim_does_not_prefer_permanent_nodes_to_ephemeral_nodes(decide, machine, program):
    assert decide([program, machine("server")], Task()).node.name == "program"


def test_user_constraints_and_weights_override_the_preference_for_permanent_nodes(decide, machine, program):
    nodes = [program, machine("server")]
    named = Task(requirement=parse_requirement("node.name in (program, server)"))
    assert decide(nodes, named, **JOB).node.name == "program"
    prefer = (Preference(requirement=parse_requirement("rack=program")),)
    assert decide(nodes, CPU, prefer=prefer, **JOB).node.name == "program"
    assert decide(nodes, CPU, spread=Spread(label="rack", placed=("server",)), **JOB).node.name == "program"
    assert decide([program, attrs.evolve(nodes[1], weight=10)], Task(), **JOB).node.name == "program"
    for key in "abcdef":
        assert decide(nodes, CPU, key=key, **JOB).node == decide(nodes, CPU, key=key).node


def test_placement_prefers_an_ephemeral_node_to_a_slower_permanent_node(decide, machine, program):
    assert decide([program, machine("swamped", load=900)], CPU, **JOB).node.name == "program"
    nodes = [program, machine("cpu", devices=())]
    assert decide(nodes, MODEL, **JOB).node.name == "program"
    ranked = decide([*nodes, machine("server")], MODEL, **JOB).eligible
    assert [each.name for each in ranked] == ["server", "program", "cpu"]


@pytest.mark.parametrize(
    ("copies", "strategy", "spread", "expected"),
    [
        (2, Strategy.PACK, None, {"server"}),
        (2, Strategy.STRICT_PACK, None, {"server"}),
        (6, Strategy.PACK, None, {"program"}),
        (2, Strategy.SPREAD, None, {"program", "server"}),
        (2, Strategy.PACK, Spread(label="rack"), {"program", "server"}),
    ],
)
def test_a_claim_group_avoids_a_transient_node_unless_its_layout_would_get_worse(
    decide, machine, now, copies, strategy, spread, expected
):
    # Without the preference, work that needs no GPU would take the node without one.
    nodes = [machine("program", cpus=64, devices=(), is_transient=True), machine("server")]
    room = capacity_now(decide(nodes, CPU, spread=spread, **JOB), copies, {})
    layout = GroupShape(copies, strategy, spread=spread).lay_out(room, now)
    assert {part.node.name for part in layout} == expected
