"""Compares each shortcut of the index with checking every node, on seeded random clusters that keep changing.

All requests share one index, and differ from the previous one in one field. So an answer that is remembered under too
short a key shows. When a rule reads another field of a node or a request, vary that field here.
"""

import getpass
import os
import random
from unittest import mock

import attrs
import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.capabilities.record.release_features import FEATURES
from shoal.capabilities.values.errors import UnclearRequirement
from shoal.placement import (
    AntiAffinity,
    ClusterState,
    Demand,
    Engines,
    FailureClass,
    FailureRecord,
    Failures,
    FailureScope,
    FilterPolicy,
    NodeRecord,
    NodeState,
    NodeVitals,
    Observation,
    Observations,
    Options,
    Policy,
    Schedulable,
    Situation,
    Task,
    View,
    facts_of,
    recording_scope,
)
from shoal.placement.filters.apply import RULES, reasons_against
from shoal.placement.find import find_suitable_nodes
from shoal.placement.index.preselect import mask_with_enough_free_resources, mask_with_gpus_taken
from shoal.placement.inputs.tasks import to_task_with_needs_from_text
from shoal.placement.nodes.node_stock import demand_fits_node, has_matching_gpus_free
from shoal.placement.placing import place
from shoal.placement.resources.usage import MAX_CLAIMS, GpuUsage, Usage
from shoal.placement.search.candidates import candidates_of
from shoal.placement.search.screening import NodeScreen, mask_taking_work

NOW = 1000.0
# A rule may need a rare request and node to exclude one, and each new field shifts all random choices. So the rounds go
# on past the least number, until every rule has excluded a node.
LEAST_ROUNDS, MOST_ROUNDS = 5, 100
IDS = [f"{number:032x}" for number in range(160)]  # enough nodes for the index to form groups


@pytest.fixture(autouse=True, scope="module")
def _feature_that_some_nodes_lack():
    with mock.patch.dict(FEATURES, distributed=("0.3.0", "--distributed")):
        yield


def gpus(vendor="nvidia", **fields):
    return DeviceGroup(kind="gpu", vendor=vendor, **fields)


DEVICES = (
    [],
    [gpus(vram_mb=24564, count=2)],
    [gpus(vram_mb=81920, count=4)],
    [gpus(vram_mb=8192), gpus(vram_mb=24564, count=2)],
    [gpus(vram_mb=24564), gpus("amd", vram_mb=24564)],
    [gpus(vram_mb=10240, mig=True, count=3)],
    [gpus("amd", unified=True, memory_mb=32000)],
    [gpus(vram_mb=2048), gpus(vram_mb=81920)],
)
OPTIONAL_LABELS = (
    {"zone": "a"},
    {"zone": "b"},
    {"rack": 1},
    {"rack": True},
    {"os": "darwin"},
    {"tool_git": True},
    {"tool_ollama": True},
    {"tool_llama_server": True},
    {"turboquant": True},
    {"turboquant": True, "turboquant_verified": True},
    {"apple_fm": True, "apple_fm_verified": True},
    {"ram_mb": 16000, "cpu_count": 4},
    {"ram_mb": 64000, "cpu_count": 32},
)
REQUIREMENTS = [
    parse_requirement(text)
    for text in (
        *("", "zone=a", "zone=b", "node.name=n3", "node.age<60", "zone=a, node.age<60 | node.name=n3", "gpu_nvidia"),
        *("gpu_vram_max_mb>=20000", "gpu_vram_total_mb>=40000", "gpu_count>=2", "gpu_nvidia, gpu_count>=2"),
        *("zone=a | gpu_vram_mb>=20000", "gpu[vendor=amd]", "zone=b, gpu_nvidia"),
    )
]


def random_capabilities(chance):
    devices = chance.choice(DEVICES)
    sizes = [group.vram_mb or 0 for group in devices for _ in range(group.count)]
    labels = {"gpu_count": len(sizes), "gpu_nvidia": any(group.vendor == "nvidia" for group in devices)}
    if sizes:
        labels |= {"gpu_vram_mb": min(sizes), "gpu_vram_max_mb": max(sizes), "gpu_vram_total_mb": sum(sizes)}
    for some in chance.sample(OPTIONAL_LABELS, 7):
        labels |= some
    return NodeCapabilities(labels, devices)


def random_usage(chance, capabilities):
    cards = []
    for position, group in enumerate(capabilities.devices):
        for _ in range(group.count):
            share, foreign_mb = chance.choice((0, 0, 0, 500, 1000)), chance.choice((0, 0, 0, 0, 0, 300, 5000))
            claimed_mb = group.memory_mb * share // 1000
            cards.append(GpuUsage(len(cards), position, share, claimed_mb, foreign_mb, chance.random() < 0.05))
    claims = chance.choice((0, 3, MAX_CLAIMS // 2, MAX_CLAIMS))
    return Usage(
        gpus=tuple(cards),
        claimed=(("cpus", 1000 * chance.randrange(5)), ("memory", chance.randrange(9000))),
        counters=chance.choice(((), (("seat", 1),))),
        max_time_s=chance.choice((0, 0, 60, 3600)),
        claims=claims,
        at_limit=((chance.choice(IDS[:2]), os.getuid(), claims),) if claims > 3 else (),
    )


def random_node(chance, node_id):
    def rarely(*values, usually=None):
        return chance.choice(values) if chance.random() < 0.3 else usually

    capabilities = random_capabilities(chance)
    vitals = NodeVitals(
        ram_available_mb=rarely(None, usually=chance.randrange(16000)),
        psi_memory_some_avg10_centi=rarely(1400, 1500),
        psi_memory_full_avg10_centi=rarely(7000, 7001),
        pressure=rarely("high"),
        battery_percent=rarely(5, 80),
        power_source=rarely("ac", "battery"),
        thermal_state=rarely("nominal", "serious"),
    )
    return NodeRecord(
        node_id=node_id,
        name=f"n{chance.randrange(8)}",
        state=rarely(*NodeState, usually=NodeState.ALIVE),
        capabilities=rarely(None, capabilities, usually=capabilities),
        error=rarely("broken"),
        usage=rarely(None, usually=random_usage(chance, capabilities)),
        vitals=vitals,
        vitals_at=rarely(None, NOW - 100, usually=NOW),
        schedulable=rarely(*Schedulable, usually=Schedulable.YES),
        weight=rarely(0, 50, usually=100),
        unreachable=rarely(True, False, usually=False),
        only_for=rarely("zone", usually=""),
        job_user=rarely("", "ann", "root"),
        version=chance.choice(("", "0.2.0", "0.17.0")),
        engines=rarely(Engines(ollama_running=True), Engines(llama_server_running=True)),
        reserved_mb=rarely(2048),
    )


def random_demand(chance):
    gpu_milli = chance.choice((0, 0, 250, 1000, 2000))
    return Demand(
        cpus_milli=chance.choice((0, 500, 3000, 4000)),
        memory_mb=chance.choice((0, chance.randrange(1, 20000))),
        gpu_milli=gpu_milli,
        gpu_memory_mb=chance.choice((0, 24564, chance.randrange(1, 30000))) if gpu_milli else 0,
        counters=chance.choice(((),) * 9 + ((("seat", 1),),)),
    )


def random_history(chance, task):
    runs = [
        Observation(scope=recording_scope(node, task), observed_at=NOW, peak_ram_mb=9000)
        for node in chance.sample(IDS, 5)
    ]
    failures = [
        FailureRecord(scope=FailureScope(node=node), failure_class=FailureClass.EXEC_CRASH, count=3, expires_at=NOW * 2)
        for node in chance.sample(IDS, 5)
    ]
    if chance.random() < 0.3:
        failures.append(attrs.evolve(failures[0], scope=FailureScope(workload_class=task.workload_class)))
    return ClusterState(observations=Observations(runs), failures=Failures(failures))


TASK_FIELDS = {
    "requirement": (None, *REQUIREMENTS),
    "demand": (None, Demand(cpus_milli=2000), Demand(gpu_milli=1000)),
    "required_tools": ((), ("git",), ("ollama",), ("llama-server", "GIT"), ("apple-foundation-models",)),
    "min_free_ram_mb": (0, 600, 9000),
    "memory_request_mb": (0, 2000, 12000),
    "prefers_turboquant": (False, True),
    "user": ("", getpass.getuser()),
}
OPTION_FIELDS = {
    "strict": (False, True),
    "avoid": ((), ("n1",), (IDS[5],)),
    "same": ((), ("zone",), ("node.name", "os")),
    "anti_affinity": (None, *(AntiAffinity(label=label, apart_from=IDS[:2]) for label in ("rack", "node.name"))),
    "time_s": (None, 60.0, 3601.0),
    "features": ((), ("distributed",)),
    "job_user": (None, "", "ann", "bob"),
}
OTHER_FIELDS = {
    "here": IDS[:2],
    "now": (NOW, NOW + 70),
    "query": (False, True),
    "description": ("", "needs 8 cpus", "needs 2 gpus"),
    "filter": (FilterPolicy(), *(FilterPolicy(**{field.name: False}) for field in attrs.fields(FilterPolicy))),
}
FIELDS = TASK_FIELDS | OPTION_FIELDS | OTHER_FIELDS


def changing_cluster_and_requests(chance, rounds):
    """Yields (view, situation). Each round changes a few nodes, and then each field of the request in turn."""
    view = View.of(random_node(chance, node_id) for node_id in IDS)
    asked = {name: chance.choice(values) for name, values in FIELDS.items()}
    for _ in range(rounds):
        for node_id in chance.sample(IDS, 4):
            view = view.replace(random_node(chance, node_id))
        for name in chance.sample(list(FIELDS), len(FIELDS)):
            asked[name] = chance.choice([value for value in FIELDS[name] if value != asked[name]])
            view = attrs.evolve(view, here=asked["here"])
            task = Task(workload_class="go-build", **{field: asked[field] for field in TASK_FIELDS})
            situation = Situation(
                task,
                random_history(chance, task),
                Policy(filter=asked["filter"]),
                now=asked["now"],
                options=Options(**{field: asked[field] for field in OPTION_FIELDS}),
                query=asked["query"],
                matching=view.matching,
                needs=to_task_with_needs_from_text(asked["description"], None, Options(), ())[1],
            )
            yield view, situation


def mask_of(view, test):
    return sum(1 << node.slot for node in view.index.indexed_nodes if test(node.record))


def test_the_shortcut_of_each_rule_agrees_with_checking_every_node():
    never_failed = {rule.check.__name__ for rule in RULES if rule.shortcut is not None}
    for step, (view, situation) in enumerate(changing_cluster_and_requests(random.Random(1), MOST_ROUNDS)):
        if step >= LEAST_ROUNDS * len(FIELDS) and not never_failed:
            break
        candidates = candidates_of(view)
        screen = NodeScreen(view, situation, None if situation.query else candidates)
        for rule in RULES:
            if rule.shortcut is not None and rule.asks(situation):
                failing = sum(
                    1 << entry.slot for entry in candidates.entries if any(rule.check(entry.facts, situation))
                )
                living = view.index.present
                assert screen.passing([rule], living) == living & ~failing, rule.check.__name__
                if living & failing:
                    never_failed.discard(rule.check.__name__)
    assert not never_failed, "let the generators make nodes that fail these rules"


def test_find_returns_the_nodes_against_which_no_rule_has_a_reason():
    for view, situation in changing_cluster_and_requests(random.Random(2), rounds=2):
        task = Task(requirement=situation.task.requirement or REQUIREMENTS[0], demand=situation.task.demand)
        options = attrs.evolve(situation.options, same=())
        query = Situation(task, now=NOW, options=options, query=True, matching=view.matching)
        found = find_suitable_nodes(
            view, task.requirement, now=NOW, options=options, demand=task.demand, skips_unclear=True
        )
        expected = {node.node_id for node in view if not reasons_against(facts_of(node, view.here), query)}
        assert ({node.node_id for node in found}, found.matching) == (expected, len(expected))


def test_a_placement_on_one_node_agrees_with_the_index():
    def outcome(view, cluster, task, options):
        decision = place(view, task, now=NOW, options=options, cluster=cluster)
        reasons = [reasons for node, reasons in decision.filtered.excluded if node.node_id != dead.node_id]
        return [node.node_id for node in decision.chosen], reasons

    dead = NodeRecord(node_id="f" * 32, name="gone", state=NodeState.DEAD)  # a second node brings in the index
    chance, chosen_count = random.Random(5), 0
    for view, situation in changing_cluster_and_requests(chance, rounds=2):
        task = situation.task
        # Few nodes suit a request with all its random fields, so each request also comes with its resources alone.
        for request in ((task, situation.options), (Task(demand=task.demand), Options())):
            for alone in map(view.only, chance.sample(IDS, 6)):
                chosen, reasons = outcome(alone, view, *request)
                assert (chosen, reasons) == outcome(alone.replace(dead), view, *request)
                chosen_count += len(chosen)
    assert chosen_count > 20


def test_the_nodes_that_take_work_are_those_against_which_no_rule_has_a_reason():
    chance = random.Random(4)
    view = View.of(random_node(chance, node_id) for node_id in IDS)
    for requirement in (None, *REQUIREMENTS):
        query = Situation(Task(requirement=requirement), now=NOW, query=True)
        expected = mask_of(view, lambda node, query=query: not reasons_against(facts_of(node, view.here), query))
        assert mask_taking_work(view, requirement, NOW) == expected, requirement


def test_answers_that_outlive_a_change_of_labels_or_devices_agree_with_a_new_index():
    def outcome(view, requirement):
        try:
            return find_suitable_nodes(view, requirement, now=NOW).nodes
        except UnclearRequirement as error:
            return str(error)

    chance = random.Random(5)
    values = {"zone": ("a", "b"), "score": ("0.25", "0.5", "1"), "note": ("x", "y"), "unasked": range(9)}
    texts = ("zone=a", "score>=0.3", "not zone=b, gpu[vendor=amd]", "note=x | gpu[vendor=amd]", "zone=a, note!=x")
    views = [View.of(NodeRecord(node_id=node_id, name=node_id) for node_id in IDS[:3])]
    for _ in range(400):
        node = views[-1].get(chance.choice(IDS[:3]))
        old, key = node.capabilities or NodeCapabilities(), chance.choice(list(values))
        devices = chance.choice(DEVICES) if chance.random() < 0.2 else old.devices
        new = NodeCapabilities({**old.labels, key: chance.choice(values[key])}, devices)
        views.append(views[-1].replace(attrs.evolve(node, capabilities=new if chance.random() < 0.95 else None)))
        for view in (views[-1], views[-2]):  # a reader may still hold the earlier view
            requirement = parse_requirement(chance.choice(texts))
            assert outcome(View(view.index), requirement) == outcome(View.of(view), requirement), requirement


def test_groups_of_free_resources_agree_with_testing_every_node():
    chance = random.Random(3)
    view = View.of(random_node(chance, node_id) for node_id in IDS)
    for _ in range(120):
        for node_id in chance.sample(IDS, 3):
            view = view.replace(random_node(chance, node_id))
        demand, wanted = random_demand(chance), chance.choice([each for each in REQUIREMENTS if not each.node_keys])
        mask = mask_of(view, lambda node, wanted=wanted: wanted.satisfied_by(node.capabilities))
        fitting = mask_of(view, lambda node, demand=demand, wanted=wanted: demand_fits_node(demand, wanted, node))
        assert mask_with_enough_free_resources(view.index, mask, demand, wanted) == mask & fitting, (demand, wanted)
        taken = mask_of(view, lambda node, wanted=wanted: not has_matching_gpus_free(node, wanted))
        assert mask_with_gpus_taken(view.index, mask, wanted) == mask & taken, wanted
