import json

import attrs
import pytest
from shoal.capabilities import DeviceGroup
from shoal.capabilities.language.parser import parse_requirement
from shoal.capabilities.requirement.requirement import PlacementRequirement
from shoal.placement import (
    ClusterState,
    Failures,
    FailureScope,
    NodeState,
    Observation,
    Observations,
    Options,
    Policy,
    Schedulable,
    ScorePolicy,
    Spread,
    Task,
    UnknownNode,
    Verdict,
    View,
    explain_find,
    explain_placement,
    place,
    recording_scope,
)
from shoal.placement.explain.report import explanation_lines
from shoal.placement.resources.demand import Demand
from shoal.placement.wire.replies import decision_to_map, explanation_to_map
from shoal.placement.wire.requests import task_from_map

GPU = parse_requirement("gpu_nvidia, gpu_vram_mb>=22888")


@pytest.fixture
def cluster(node):
    return View.of(
        [
            node("node7", {"gpu_nvidia": True, "gpu_vram_mb": 16384}),
            node("node8", {"gpu_nvidia": True, "gpu_vram_mb": 8192}),
            node("cpu", {"gpu_nvidia": False}),
            node("off", {"gpu_nvidia": True, "gpu_vram_mb": 24564}, schedulable=Schedulable.CORDONED),
            node("gone", {"gpu_nvidia": True, "gpu_vram_mb": 24564}, state=NodeState.DEAD),
        ]
    )


def test_near_misses_are_listed_closest_first_with_their_unmet_condition(cluster, now):
    told = explain_find(cluster, GPU, now=now)
    assert [(miss.node.name, miss.text) for miss in told.near_misses] == [
        ("node7", "only gpu_vram_mb 16384 < 22888"),
        ("node8", "only gpu_vram_mb 8192 < 22888"),
        ("off", "only problem: cordoned"),
    ]


def test_hints_count_the_nodes_gained_by_dropping_each_constraint(cluster, now):
    told = explain_find(cluster, GPU, now=now)
    assert [hint.text for hint in told.relax] == [
        "without term 2 (gpu_vram_mb>=22888): 2 more nodes",
        "without the cordon: 1 more node",
    ]


def test_totals_list_the_nodes_that_each_constraint_excludes(cluster, now):
    totals = {total.item.text: (total.count, total.names) for total in explain_find(cluster, GPU, now=now).totals}
    assert totals["gpu_vram_mb>=22888"] == (3, ("cpu", "node7", "node8"))
    assert totals["gpu_nvidia"] == (1, ("cpu",))
    assert totals["the cordon"] == (1, ("off",))


def test_explanation_says_whether_a_matching_node_is_free_busy_dead_missing_or_unknown(cluster, node, now):
    assert explain_find(cluster, GPU, now=now).verdict is Verdict.BUSY
    without = cluster.remove("off")
    assert explain_find(without, GPU, now=now).verdict is Verdict.GONE
    assert explain_find(without.remove("gone"), GPU, now=now).verdict is Verdict.INFEASIBLE
    assert explain_find(without.replace(node("new")), GPU, now=now).verdict is Verdict.UNKNOWN
    assert explain_find(cluster, parse_requirement("gpu_nvidia"), now=now).verdict is Verdict.FITS


@pytest.mark.parametrize(
    ("floor", "age", "verdict"),
    [(8001, 1, "busy"), (14976, 1, "busy"), (14977, 1, "infeasible"), (8001, 500, "unknown"), (8000, 500, "fits")],
)
def test_explanation_distinguishes_temporary_from_permanent_memory_shortages(node, now, floor, age, verdict):
    view = View.of([node("a", {}, free=8000, age=age)])
    assert explain_placement(view, Task(min_free_ram_mb=floor), now=now).verdict == verdict


def test_a_multi_node_request_is_busy_or_infeasible_depending_on_the_whole_node_set(node, now):
    view = View.of([node("a", {"zone": "x"}), node("b", {"zone": "x"}), node("c", {"zone": "y"}, free=10)])
    task, spread = Task(min_free_ram_mb=500), Spread(label="zone")
    told = explain_placement(view, task, now=now, options=Options(count=3, spread=spread))
    assert (told.verdict, told.eligible_count) == (Verdict.BUSY, 2)
    never = explain_placement(view, task, now=now, options=Options(count=4))
    assert never.verdict is Verdict.INFEASIBLE
    assert "too_few" in [line.kind for line in never.lines]


def test_a_misspelt_label_key_gets_a_did_you_mean_hint(cluster, now):
    (hint,) = explain_find(cluster, parse_requirement("gpu_nvdia"), now=now).hints
    assert "did you mean gpu_nvidia?" in hint


def test_unknown_node_names_and_labels_in_options_get_hints(cluster, now):
    options = Options(avoid=("node7", "nodee8"), spread=Spread(label="zone", placed=("ghost",)))
    told = explain_find(cluster, PlacementRequirement(), now=now, options=options)
    assert told.hints == (
        "no node is called 'nodee8' (did you mean 'node8'?)",
        "no node is called 'ghost'",
        "no known node has zone",
    )


def test_near_misses_for_a_gpu_count_are_ordered_by_most_matching_gpus(node, now):
    def gpus(count):
        return [DeviceGroup(kind="gpu", vram_mb=24564, count=count)] if count else []

    view = View.of([node(f"n{count}", {}, devices=gpus(count)) for count in (0, 1, 3)])
    told = explain_find(view, parse_requirement("gpu[vram_mb>=20GB]*4"), now=now)
    assert [miss.node.name for miss in told.near_misses] == ["n3", "n1", "n0"]


@pytest.mark.parametrize(
    ("cap", "names"),
    [(1, "a"), (2, "a x"), (4, "a b x y"), (5, "a b c x y"), (6, "a b c d e x"), (9, "a b c d e x y z")],
)
def test_a_truncated_near_miss_list_keeps_a_node_that_could_fit_later(node, now, cap, names):
    never = [node(name, {"ssd": False}) for name in "abcde"]
    later = [node(name, {"ssd": True}, schedulable=Schedulable.CORDONED) for name in "xyz"]
    told = explain_find(View.of(never + later), parse_requirement("ssd"), now=now, cap=cap)
    assert [miss.node.name for miss in told.near_misses] == names.split()


def test_explaining_one_node_gives_its_exclusion_reasons_or_its_rank(cluster, now):
    told = explain_find(cluster, GPU, now=now, node="cpu").why_not
    assert told.rank is None
    assert [term.key for term in told.reasons[0].terms] == ["gpu_nvidia", "gpu_vram_mb"]
    assert explain_find(cluster, parse_requirement("gpu_nvidia"), now=now, node="node8").why_not.rank == 2
    with pytest.raises(UnknownNode, match="did you mean 'node7'"):
        explain_find(cluster, GPU, now=now, node="nod7")


def test_an_explanation_counts_nodes_with_stale_or_missing_load_metrics(node, now):
    view = View.of([node("a", {}, age=3), node("b", {}, age=130), node("c", {}, free=None)], isolated=True)
    told = explain_find(view, PlacementRequirement(), now=now)
    assert (told.ages.youngest, told.ages.oldest, told.ages.stale, told.ages.unknown) == (3.0, 130.0, 1, 1)
    assert told.isolated
    assert [held.tier.name for held in told.eligible] == ["FRESH", "STALE", "STALE"]


def test_an_explanation_truncates_its_node_lists_but_reports_full_counts(node, now):
    view = View.of([node(f"n{at:03}", {}, free=10 if at % 2 else 9000) for at in range(100)])
    told = explain_placement(view, Task(min_free_ram_mb=500), now=now, cap=5)
    assert (len(told.eligible), told.eligible_count, len(told.excluded), told.excluded_count) == (5, 50, 5, 50)
    assert told.totals[0].count == 50


def test_an_explanation_names_the_runner_up_and_the_deciding_criterion(node, now):
    view = View.of(
        [
            node("a", {"tool_git": True, "tool_git_version": "2.43"}, free=9000),
            node("b", {"tool_git": True}, free=8000),
        ]
    )
    task = Task(workload_class="repo-analysis", required_tools=("git",))
    runs = Observation(scope=recording_scope(view.named("a").node_id, task), observed_at=now, wall_ms=700)
    decision = place(view, task, ClusterState(observations=Observations([runs])), now=now)
    texts = {line.kind: line.text for line in explanation_lines(decision)}
    assert list(texts) == [
        *("workload_class", "observation_summary", "fit_score", "locality", "ram_plain", "pressure", "cpu", "tools"),
        *("eligible_count", "versus_runner_up_observation", "runner_up"),
    ]
    assert texts["tools"] == "has git 2.43"
    assert texts["runner_up"] == "runner-up b with score 34, decided by allocatable_ram"


def test_a_failed_placement_reports_every_reason_of_every_node(node, now):
    view = View.of([node("a", {}, free=100), node("b")])
    task = Task(min_free_ram_mb=5000, memory_request_mb=6000, required_tools=("docker",))
    lines = [(line.kind, line.text) for line in explanation_lines(place(view, task, now=now))]
    assert [kind for kind, _ in lines] == [
        "none_qualify",
        *("node:missing_tools", "node:memory_request", "node:min_free_ram"),
        *("node:status", "node:memory_request", "node:min_free_ram", "node:missing_tools"),
        "hint_small_models",
    ]
    assert ("node:memory_request", "a: memory request: needs 5.9GiB, has 100MiB, 5.8GiB short") in lines
    assert explanation_lines(place(View.of(), task, now=now))[0].kind == "no_nodes"


def test_a_placement_decision_computes_its_explanation_fields_lazily(cluster, now):
    decision = place(cluster, Task(), now=now)
    assert not {"filtered", "eligible", "runner_up", "decided_by", "nodes"} & set(vars(decision))


@pytest.mark.parametrize(("cpus", "overloaded"), [(0, {"swamped"}), (1, {"swamped"}), (2, {"swamped", "busy"})])
def test_an_explanation_reports_cpu_count_overload_and_embedding_for_each_eligible_node(node, now, cpus, overloaded):
    nodes = [
        node("server", {"cpu_usable_milli": 32_000}, load=600),
        node("busy", {}, load=300),
        node("swamped", {}, load=600),
        node("program", {}, is_transient=True),
    ]
    task = Task(demand=Demand(cpus_milli=1000 * cpus))
    rows = explanation_to_map(explain_placement(View.of(nodes), task, policy=Policy.agent, now=now))["eligible"]
    assert {row["name"]: row["cpus"] for row in rows} == {"server": 32, "busy": 4, "swamped": 4, "program": 4}
    assert {row["name"] for row in rows if row["is_overloaded"]} == overloaded
    assert [row["name"] for row in rows if row["is_embedded"]] == ["program"]


def test_explanations_and_decisions_convert_to_json_serializable_maps(cluster, now, node):
    view = cluster.replace(node("dev", {}, devices=[DeviceGroup(kind="gpu", vram_mb=8192)]))
    task = Task(requirement=parse_requirement("gpu[vram_mb>=24GB]*2, (zone=a | zone=b)"), required_tools=("git",))
    told = explanation_to_map(explain_placement(view, task, now=now, node="dev"))
    assert json.loads(json.dumps(told)) == told
    assert told["node"]["reasons"][0]["terms"][0]["kind"] == "device_count"
    decision = place(view, Task(), now=now)
    plain = decision_to_map(decision)
    assert json.loads(json.dumps(plain)) == plain
    assert plain["nodes"][0]["name"] == decision.node.name
    assert plain["eligible"] == 4
    assert decision_to_map(place(View.of(), Task(), now=now)) == {
        "ok": False,
        "nodes": [],
        "eligible": 0,
        "seed": 0,
        "fallback": None,
        "fit_score": None,
        "is_local": None,
        "tool": None,
        "runner_up": None,
        "decided_by": None,
        "need": None,
    }


def test_an_explanation_warns_first_if_the_chosen_node_is_stale_or_suspect(node, now):
    def first(record):
        return explanation_lines(place(View.of([record]), Task(), now=now))[0].text

    assert first(node("a", {}, age=200)) == "sent its load 200 s ago; no node with newer data fits"
    assert first(node("a", {}, free=None)) == "has not sent its load yet; no node with newer data fits"
    assert first(node("a", {}, state=NodeState.SUSPECT)) == "suspected to be down; no better node fits"
    assert first(node("a", {})).startswith("fit score")


def test_explanation_reports_the_data_age_of_a_stale_node_chosen_by_hash_key(node, now):
    view = View.of([node("stale", {}, age=200), node("fresh", {})])
    decisions = (place(view, Task(), now=now, options=Options(key=f"actor-{number}")) for number in range(20))
    texts = {explanation_lines(decision)[0].text for decision in decisions if decision.node.name == "stale"}
    assert texts == {"sent its load 200 s ago"}


@pytest.mark.parametrize("counts", [True, False])
def test_a_failure_penalty_is_explained_only_if_the_policy_applies_it(node, now, counts):
    record, task = node("a", {}), Task(workload_class="go-build")
    failures = Failures().recorded(FailureScope(node=record.node_id, workload_class="go-build"), "timeout", now)
    policy = Policy(score=ScorePolicy(soft_failures=counts))
    lines = explanation_lines(place(View.of([record]), task, ClusterState(failures=failures), policy, now=now))
    assert ("soft_failure_penalty" in {line.kind for line in lines}) is counts


def test_an_explanation_lists_a_dead_node_that_would_satisfy_the_requirement(cluster, now):
    told = explain_find(cluster.remove("off"), GPU, now=now)
    assert (told.verdict, [gone.node.name for gone in told.would_fit]) == (Verdict.GONE, ["gone"])
    assert explanation_to_map(told)["would_fit"][0]["text"] == "dead"
    assert explain_find(cluster, parse_requirement("gpu_vram_mb>=80000"), now=now).would_fit == ()


@pytest.mark.parametrize(
    ("name", "addr", "verdict"),
    [
        ("pi", "10.0.0.7:7931", Verdict.INFEASIBLE),
        ("pi", "10.0.0.7:7932", Verdict.GONE),
        ("other", "10.0.0.7:7931", Verdict.GONE),
    ],
)
def test_explanation_does_not_suggest_a_departed_node_that_now_runs_under_a_new_id(node, now, name, addr, verdict):
    old = attrs.evolve(node("old", {"role": "edge"}, state=NodeState.LEFT), name="pi", addr="10.0.0.7:7931")
    view = View.of([old, attrs.evolve(node("new", {"role": "web"}), name=name, addr=addr)])
    explanations = (
        explain_find(view, parse_requirement("role=edge"), now=now),
        explain_placement(view, Task(), now=now, options=Options(count=2)),  # the new id is eligible here
    )
    for explanation in explanations:
        assert (explanation.verdict, bool(explanation.would_fit)) == (verdict, verdict is Verdict.GONE)


@pytest.mark.parametrize("closed", [{}, {"schedulable": Schedulable.DRAINING}, {"weight": 0}, {"unreachable": True}])
@pytest.mark.parametrize(
    ("task", "verdict"),
    [
        (Task(demand=Demand(gpu_milli=1000)), Verdict.GONE),
        (Task(demand=Demand(gpu_milli=8000)), Verdict.INFEASIBLE),
        (task_from_map({"model": "llama3.1:8b"}), Verdict.GONE),
        (task_from_map({"model": "llama3.1:405b"}), Verdict.INFEASIBLE),
        (task_from_map({"model": "mine"}), Verdict.INFEASIBLE),
    ],
)
def test_a_dead_node_is_evaluated_as_if_it_were_schedulable_and_idle(node, now, closed, task, verdict):
    card = DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24564)
    dead = node("a", {}, devices=[card], state=NodeState.DEAD, gpus_taken=(0,), **closed)
    assert explain_placement(View.of([dead]), task, policy=Policy.agent, now=now).verdict is verdict


def test_an_explanation_counts_the_nodes_per_value_of_the_spread_label(node, now):
    view = View.of([node("a", {"zone": "x"}), node("b", {"zone": "x"}), node("c", {"zone": True}), node("d", {})])
    told = explain_placement(view, Task(), now=now, options=Options(count=4, spread=Spread(label="zone")))
    assert dict(told.places) == {"zone": (("x", 2), (True, 1))}
    assert explanation_to_map(told)["places"] == {"zone": [{"value": "x", "nodes": 2}, {"value": True, "nodes": 1}]}


def test_a_well_known_label_key_that_no_node_has_is_not_reported_as_a_typo(node, now):
    """In a cluster without GPUs, the key is correct, and a node that has it may join later."""
    view = View.of([node("a", {"gpu_name": "x", "rack": 7})])
    assert not explain_find(view, parse_requirement("gpu_vram_mb>=8000"), now=now).mistyped
    assert explain_find(view, parse_requirement("rakc=7"), now=now).mistyped
