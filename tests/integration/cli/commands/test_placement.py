"""Output of the commands for placement, explanation, history and schedule, against a fake cluster."""

import json

import attrs
import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.placement import Engines, NodeState, ResidentModel, Schedulable, ScheduleNote, View
from shoal.placement.resources.usage import GpuUsage, Usage


def labelled(record, **labels):
    return attrs.evolve(record, capabilities=record.capabilities.with_labels(labels))


@pytest.fixture
def cluster(backend, make_node):
    """Three nodes that could run a 7b model, but n2 has too little free memory and n3 has no ollama."""
    able = {"tool_git": True, "tool_ollama": True}
    nodes = [labelled(make_node(number), zone=zone, **able) for number, zone in ((1, "a"), (2, "b"), (3, "b"))]
    busy = attrs.evolve(nodes[1], vitals=attrs.evolve(nodes[1].vitals, ram_available_mb=900))
    backend.view = View.of([nodes[0], busy, labelled(nodes[2], tool_ollama=False)], here=backend.node_id)
    return backend


def words(text):
    return [line.split() for line in text.splitlines()]


# place


async def test_place_prints_the_chosen_node_the_inferred_needs_and_the_runner_up(shoal, cluster, make_node):
    cluster.view = cluster.view.replace(labelled(make_node(3, load=900), tool_git=True, tool_ollama=True))
    code, out, err = await shoal("place", "--tool", "git", "--prefer", "ollama", "run a 7b model with ollama")
    assert (code, err) == (0, "")
    lines = words(out)
    assert lines[0] == ["NODE", "SCORE", "ADDRESS", "SEEN", "NOTE"]
    assert lines[1][0] == "n1"
    assert lines[1][-1] == "here"
    assert "asked for local-llm-inference; the model 7b; tools git, ollama; preferably with ollama" in out
    assert "needs 5GiB (7B at Q4_K_M, 4k context by ollama's default); fits in main memory, on the CPU" in out
    assert "2 nodes fit; runner-up n3 with" in out
    assert "decided by the fit score" in out
    assert "3 nodes known, data from 1.0 s ago" in out


@pytest.mark.parametrize(
    ("form", "check"),
    [
        ("wide", lambda out: "seed" in out and f"{1:032x}" in out),
        ("json", lambda out: json.loads(out)["nodes"][0]["name"] == "n1"),
        ("jsonl", lambda out: json.loads(out)["name"] == "n1"),
        ("name", lambda out: out == "n1\n"),
    ],
)
async def test_place_prints_its_result_in_every_output_format(shoal, cluster, form, check):
    code, out, _ = await shoal("place", "ollama run it", "--prefer-local", "5", "-o", form)
    assert code == 0
    assert check(out)


async def test_missing_undetectable_tool_gets_a_hint_to_set_its_label(shoal, cluster):
    code, _, err = await shoal("place", "--tool", "blender", "--tool", "helm")
    assert code == 3
    assert (
        "(shoal does not detect blender; where it is installed, run sudo shoal labels set tool_blender=true)\n" in err
    )


@pytest.mark.parametrize("without_gpus", [2, 7, 30])
async def test_near_miss_list_starts_with_the_node_whose_gpu_is_only_busy(shoal, backend, make_node, without_gpus):
    record = NodeCapabilities({"cpu_count": 4}, [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=8000)])
    busy = attrs.evolve(make_node(99), capabilities=record, usage=Usage(gpus=(GpuUsage(0, 0, 1000, 8000),)))
    others = [make_node(number, gpu=False) for number in range(1, without_gpus + 1)]
    backend.view = View.of([*others, busy], here=backend.node_id)
    _, _, err = await shoal("place", "--gpus", "1")
    assert [row[0] for row in words(err.partition("\nnearest\n")[2])[:2]] == ["n99", "n1"]
    _, out, _ = await shoal("place", "--gpus", "1", "-o", "json")
    names = [miss["name"] for miss in json.loads(out)["explanation"]["near_misses"]]
    assert (names[0], names[-1]) == ("n1", "n99"), "programs get the nodes by shortfall, and then by name"


async def test_failed_place_prints_a_remedy_for_each_node_that_nearly_fits(shoal, cluster):
    code, out, err = await shoal("place", "--tool", "git", "run a 7b model with ollama", "--avoid", "n1")
    assert (code, out) == (3, "")
    assert err.startswith('shoal: no node fits now, but some may fit later (see "nearest")\n')
    assert "n2  only problem: memory request: needs 5GiB, has 900MiB, 4.1GiB short" in err
    assert "(wait until the node has more free memory" in err
    assert "install ollama on a node" not in err
    assert "n3  only problem: lacks ollama (install the tool on n3)" in err
    assert "n1  only problem: named in the `avoid` option (leave out --avoid n1)" in err
    assert "without the required tools: 1 more node" in err


async def test_waiting_is_advised_only_for_a_node_that_can_ever_fit(shoal, cluster, make_node):
    small = labelled(make_node(4), ram_mb=2048, ram_limit_mb=2048)
    cluster.view = cluster.view.replace(small)
    _, _, err = await shoal("place", "x", "--memory", "4GiB", "--avoid", "n1,n3")
    advice = {line.split()[0]: line for line in err.splitlines() if "only problem" in line}
    assert ("wait until" in advice["n2"], "wait until" in advice["n4"]) == (True, False)


async def test_place_computes_the_demand_from_the_model_context_and_cpus_flags(shoal, cluster, tmp_path):
    (tmp_path / "config.json").write_text('{"num_hidden_layers": 8, "num_attention_heads": 8, "hidden_size": 1024}')
    code, out, _ = await shoal("place", "--model", str(tmp_path), "--context", "8k", "--cpus", "1", "-o", "json")
    need = json.loads(out)["need"]
    assert (code, need["cache_mb"], need["demand"]) == (0, 256, {"cpus": 1, "memory": need["total_mb"]})
    code, _, err = await shoal("place", "--model", str(tmp_path / "gone.gguf"))
    assert (code, "gone.gguf cannot be read" in err) == (2, True)
    assert (await shoal("find", "zone=b", "--memory", "2GiB", "--require", "tool_git", "-o", "name"))[1] == "n3\n"
    assert (await shoal("explain", "--gpus", "1"))[0] == 3


@pytest.mark.parametrize(("flags", "is_demand"), [((), True), (("--rank", "banded"), False), (("x",), False)])
async def test_memory_flag_without_a_task_is_treated_as_a_resource_demand(shoal, cluster, flags, is_demand):
    task = json.loads((await shoal("place", "--memory", "2GiB", *flags, "-o", "json"))[1])["task"]
    assert ("demand" in task) is is_demand
    assert (task["demand"]["memory"] if is_demand else task["memory_request_mb"]) == 2048


async def test_explain_accepts_a_task_description_only_if_it_is_recognized(shoal, cluster):
    assert "--literally" in (await shoal("explain", "ask the 13b"))[2]
    assert (await shoal("explain", "ask the 13b", "--literally"))[0] == 0
    code, out, _ = await shoal("explain", "run a 7b model", "n2")
    assert (code, "needs 5GiB (7B at Q4_K_M, 4k context" in out) == (6, True)
    assert (await shoal("explain", "water the plants"))[0] == 2


async def test_place_reports_that_no_known_node_can_ever_fit(shoal, cluster):
    code, _, err = await shoal("place", "x", "--memory", "500GiB", "--require", "gpu_nvdia")
    assert code == 2, "the key is mistyped, so waiting does not help"
    assert "no known node ever can: relax the request, or add a node" in err
    assert "hint: no known node has gpu_nvdia; did you mean gpu_nvidia?" in err
    assert ["gpu_nvdia", "3", "n1,", "n2,", "n3"] in words(err)
    code, out, err = await shoal("place", "x", "--memory", "500GiB", "-o", "json")
    assert (code, err, json.loads(out)["explanation"]["verdict"]) == (3, "", "infeasible")
    assert (await shoal("place", "x", "--memory", "500GiB", "-o", "name"))[:2] == (3, "")


async def test_place_explains_why_anti_affinity_prevents_a_group(shoal, cluster):
    code, _, err = await shoal("place", "--require", "zone=b", "x", "--count", "2", "--anti-affinity", "zone")
    assert code == 3
    assert err.startswith("shoal: 2 nodes fit, but no group of 2 can be formed (no two with the same zone)\n")
    assert "nodes that fit by zone\n  b  2" in err


async def test_place_with_count_prints_one_row_for_each_chosen_node(shoal, cluster):
    code, out, _ = await shoal("place", "x", "--count", "2", "--spread", "zone")
    assert code == 0
    assert [line[0] for line in words(out)[1:3]].count("n1") == 1
    code, out, _ = await shoal("place", "x", "--count", "3", "-o", "name")
    assert sorted(out.split()) == ["n1", "n2", "n3"]


async def test_place_explain_prints_the_ranking_and_why_not_explains_one_node(shoal, cluster):
    code, out, _ = await shoal("place", "ollama run it", "--explain")
    assert code == 0
    for title in ("nodes that fit, best first", "why the first is best", "excluded by", "nearest", "reasons by node"):
        assert f"\n{title}\n" in out
    code, out, _ = await shoal("place", "ollama run it", "--why-not", "n3")
    assert "\nn3 does not fit\n  lacks ollama\n" in out
    assert "n1 fits, with rank" in (await shoal("place", "ollama run it", "--why-not", "n1"))[1]
    assert (await shoal("place", "x", "--why-not", "n33"))[0] == 3


async def test_node_name_given_as_a_requirement_gets_a_node_name_hint(shoal, cluster):
    code, _, err = await shoal("find", "n2")
    assert code == 2
    assert "hint: write node.name=n2," in err
    assert (await shoal("find", "node.name=n2", "-o", "name"))[:2] == (0, "n2\n")


async def test_used_fallback_is_reported_on_standard_error(shoal, cluster):
    code, out, err = await shoal("find", "zone=c", "--fallback", "zone=d", "--fallback", "zone=a", "-o", "name")
    assert (code, out) == (0, "n1\n")
    assert err == "no node satisfies the requirement: fallback 2 (zone=a) was used\n"
    assert (await shoal("explain", "zone=c", "--fallback", "zone=d", "--fallback", "zone=a"))[2].endswith(err)


async def test_a_dead_node_that_would_fit_is_named(shoal, cluster, make_node):
    cluster.view = cluster.view.replace(labelled(make_node(4, state=NodeState.DEAD), zone="c"))
    code, _, err = await shoal("find", "zone=c")
    assert code == 3
    assert "gone\n  n4  would fit: dead" in err
    assert err.startswith("shoal: no node fits now; n4 would, but is dead: restart the agent on that node")
    assert "no known node ever can" not in err


@pytest.mark.parametrize(
    ("option", "place"),
    [
        ("--spread=", "options.spread.label"),
        ("--spread=:2", "options.spread.label"),
        ("--anti-affinity=", "options.anti_affinity.label"),
        ("--avoid=", "options.avoid[0]"),
        ("--tool=", "task.required_tools[0]"),
    ],
)
async def test_empty_option_value_is_rejected_with_the_argument_path(shoal, cluster, option, place):
    code, out, err = await shoal("place", "x", "--count", "2", option)
    assert (code, out) == (2, "")
    assert err.startswith(f"shoal: argument {place}: expected a ")


async def test_syntax_error_in_an_option_is_marked_with_a_caret(shoal, cluster):
    for arguments in (("--require", "zone>>1"), ("--prefer", "zone>>1"), ("--fallback", "zone>>1")):
        code, _, err = await shoal("place", "x", *arguments)
        lines = err.splitlines()
        assert code == 2
        assert lines[1:3] == ["  zone>>1", "      ^"]
    code, _, err = await shoal("place", "x", "--min-free-ram", "4 apples")
    assert (code, err.split(":")[1].strip()) == (2, "argument task.min_free_ram_mb")


async def test_warnings_go_to_standard_error(shoal, cluster):
    cluster.view = cluster.view.with_isolated(isolated=True)
    code, out, err = await shoal("place", "x", "--spread", "zone", "--placed", "n11", "-o", "name")
    assert (code, len(out.split())) == (0, 1)
    assert "n11" in err
    assert "hears no other node" in err


@pytest.mark.parametrize("option", ["--require=lacks(zoone)", "--prefer=zoone=a", "--fallback=zoone=a"])
@pytest.mark.parametrize("command", [("place", "x"), ("find",)])
async def test_misspelled_label_gets_a_warning_even_when_a_node_fits(shoal, cluster, command, option):
    arguments = [option.partition("=")[2]] if command == ("find",) and "--require" in option else [option]
    code, out, err = await shoal(*command, *arguments, "-o", "name")
    assert (code, out != "") == (0, True)
    assert err == "warning: no known node has zoone; did you mean zone?\n"


@pytest.mark.parametrize(
    ("wish", "warning"),
    [
        ("mlxx", "no known node has mlxx; did you mean the backend mlx?"),
        ("5:mlx", "no known node has mlx; did you mean the backend mlx, without a weight?"),
        ("llama.cp", "no known node has llama.cp; did you mean the backend llama.cpp?"),
        ("xyzzyxyzzy", "no known node has xyzzyxyzzy"),
    ],
)
async def test_misspelled_backend_gets_a_did_you_mean_warning(shoal, cluster, wish, warning):
    code, _, err = await shoal("place", "x", f"--prefer={wish}", "-o", "name")
    assert (code, err) == (0, f"warning: {warning}\n")
    code, _, err = await shoal("place", "x", f"--prefer={wish}", "--require=xyzzy")
    assert (code, f"hint: {warning}\n" in err) == (3, True)


async def test_unknown_node_in_avoid_exits_with_3(shoal, cluster):
    for command in ("place", "find", "explain"):
        arguments = ["x"] if command == "place" else [""]
        code, out, err = await shoal(command, *arguments, "--avoid", "n11")
        assert (code, out) == (3, "")
        assert "no node is called 'n11'" in err


async def test_typo_that_excludes_all_nodes_is_reported_only_once(shoal, cluster):
    for command in ("place", "find"):
        code, _, err = await shoal(command, "x" if command == "place" else "", "--placed", "n11", "--spread", "zoone")
        assert code == 3
        assert err.count("n11") == 1
        assert err.count("no known node has zoone; did you mean zone?") == 1


# explain


async def test_explain_prints_the_fitting_nodes_and_why_each_other_node_is_excluded(shoal, cluster, make_node):
    cluster.view = cluster.view.replace(attrs.evolve(make_node(4), schedulable=Schedulable.CORDONED))
    code, out, err = await shoal("explain", "zone=b")
    assert (code, err) == (0, "")
    assert out.startswith("2 nodes fit: n3, n2\n4 nodes known")
    assert "n4  requirement not met: zone=b (missing)" in out
    assert "n4  cordoned" in out
    code, out, _ = await shoal("explain", "zone=b", "n1")
    assert code == 6, "this node does not fit"
    assert "n1 does not fit\n  requirement not met: zone=b (has a)" in out
    assert (await shoal("explain", "gpu_nvdia", "n1"))[0] == 2, "a mistyped key is not a reason about the node"
    code, out, _ = await shoal("explain", "zone=c", "-o", "json")
    assert (code, json.loads(out)["explanation"]["verdict"]) == (3, "infeasible")
    assert (await shoal("explain", "zone>>1"))[0] == 2
    assert (await shoal("explain", ""))[0] == 0


async def test_names_of_other_nodes_cannot_control_the_terminal(shoal, cluster, make_node):
    evil = attrs.evolve(labelled(make_node(4), zone="\x1b[2J"), name="evil\x1b[2J\x07")
    cluster.view = cluster.view.replace(evil)
    for arguments in (
        ("place", "x", "--explain"),
        ("explain", "zone=q"),
        ("place", "x", "--count", "9", "--spread", "zone"),
        ("find", "zone=q"),
        ("fail", f"{4:032x}", "timeout"),
        ("history",),
    ):
        _, out, err = await shoal(*arguments)
        assert "\x1b" not in out + err
        assert "\x07" not in out + err


# Schedule and history


async def test_cordon_drain_and_uncordon_print_the_nodes_new_state(shoal, backend):
    assert await shoal("cordon") == (0, "n1 is cordoned: it gets no new work\n", "")
    assert await shoal("cordon", "n1") == (0, "n1 is cordoned: it gets no new work, as before\n", "")
    assert (await shoal("drain"))[1].startswith("n1 is draining")
    assert (await shoal("uncordon"))[1] == "n1 takes new work\n"
    code, out, err = await shoal("cordon", "n2")
    assert (code, out) == (5, "")
    assert "this cluster has no encryption key, so cordon cannot be sent to" in err
    assert "run the command on n2" in err


async def test_claims_are_granted_listed_renewed_and_released(shoal, backend):
    code, out, err = await shoal("claim", "--id", "a", "--memory", "1GiB", "--ttl", "2m", "--note", "a job")
    assert (code, out, err) == (0, "a holds 1.0G of n1 for 2m, fence 1\n", "")
    assert (await shoal("claims"))[1].splitlines()[1].split()[:5] == ["a", "lease", "1.0G", "-", "2m"]
    assert (await shoal("claims", "-o", "name"))[1] == "a\n"
    assert (await shoal("renew", "a", "--ttl", "1h"))[1] == "a holds 1.0G of n1 for 1h, fence 1\n"
    code, out, err = await shoal("claim", "--gpus", "1")
    assert (code, out) == (5, "")
    assert "n1 refused the claim: the node has no GPUs" in err
    code, out, _ = await shoal("claim", "--gpu", "0", "-o", "json")
    assert (code, json.loads(out)["granted"]) == (5, False)
    assert (await shoal("release", "a"))[1] == "a released\n"
    assert await shoal("release", "a", "n1") == (0, "a has already ended\n", "")
    assert (await shoal("renew", "a", "n1"))[0] == 5
    assert (await shoal("claim", "--memory", "4"))[0] == 2
    code, _, err = await shoal("claim", "--gpu", "GPU-none")
    assert (code, "has no GPUs" in err) == (5, True), "an unknown uuid is denied, as an unknown index is"


async def test_claim_command_rejects_the_gpu_and_gpus_flags_together(shoal):
    """`--gpus` was once ignored beside `--gpu`, so the claim was smaller than the user thought."""
    assert await shoal("claim", "--gpu", "0", "--gpus", "2") == (2, "", "shoal: give --gpus or --gpu, not both\n")


async def test_drain_reason_and_deadline_appear_in_members_show_and_explain(shoal, backend, make_node):
    out = (await shoal("drain", "--reason", "kernel update", "--deadline", "150m"))[1]
    assert out == "n1 is draining: it gets no new work, and running work should end, 2h left\n"
    assert backend.schedule.current.reason == "kernel update"
    assert (await shoal("weight", "0"))[1] == "n1 has weight 0: it gets no new work\n"
    assert (await shoal("uncordon"))[1] == "n1 is uncordoned, but gets no new work because its weight is 0\n"
    assert (await shoal("weight", "n1", "40"))[1] == "n1 has weight 40\n"
    assert (await shoal("weight", "101"))[0] == 2
    assert (await shoal("weight", "n2", "40"))[0] == 5
    note = ScheduleNote(reason="kernel update", since=backend.time - 300, deadline=backend.time - 60)
    changed = attrs.evolve(make_node(2), schedulable=Schedulable.DRAINING, weight=40, schedule_note=note)
    backend.view = backend.view.replace(changed)
    assert "draining, weight 40" in (await shoal("members"))[1]
    for command in (("members", "-o", "wide"), ("show", "n2")):
        assert "draining 5m, 1m overdue: kernel update" in (await shoal(*command))[1]
    out = (await shoal("explain", "gpu_nvidia", "n2"))[1]
    assert "draining for 5 min, to be empty 1 min ago: kernel update" in out


async def test_observe_fail_and_override_update_the_history_and_placement(shoal, cluster):
    task = ("run a 7b model with ollama", "--tool", "git")
    code, out, _ = await shoal("observe", "n1", *task, "--took", "90s", "--peak-ram", "6GiB")
    assert (code, out) == (0, "n1, local-llm-inference (ollama): 1 run, 90 s each, up to 6.0G of memory\n")
    assert (await shoal("observe", "n1", "--failed", *task))[1].endswith("the last one failed\n")
    code, out, _ = await shoal("fail", "n1", "exec-crash", task[0])
    assert out == "n1: local-llm-inference is not placed on that node for 24 h (exec-crash, once)\n"
    assert (await shoal("fail", "n2", "timeout"))[
        1
    ] == "n2: all work goes to other nodes first for 24 h (timeout, once)\n"
    code, _, err = await shoal("place", *task)
    assert code == 3
    assert (
        "n1  only problem: blocked for this kind of work after 1 recent failure (exec-crash)"
        " (after the repair, run shoal override n1)" in err
    )
    rows = words((await shoal("history"))[1])
    assert [row[:2] for row in rows[1:]] == [["n1", "failure"], ["n2", "failure"], ["n1", "run"]]
    assert [line.split()[1] for line in (await shoal("history", "n2"))[1].splitlines()[1:]] == ["failure"]
    assert (await shoal("override", "n1"))[1] == "n1: local-llm-inference may run on that node again\n"
    assert (await shoal("place", *task, "-o", "name"))[:2] == (0, "n1\n")
    assert (await shoal("override", "n1"))[0] == 3
    assert json.loads((await shoal("history", "-o", "json"))[1])["history"][0]["active"] is False
    for arguments in (
        ("observe", "n1"),
        ("fail", "n1"),
        ("fail", "n1", "crash"),
        ("observe", "n1", "x", "--took", "y"),
    ):
        assert (await shoal(*arguments))[0] == 2


async def test_observe_fail_and_override_print_their_result_as_json(shoal, cluster):
    assert json.loads((await shoal("observe", "n1", "x", "-o", "json"))[1])["observation"]["samples"] == 1
    assert json.loads((await shoal("fail", "n1", "timeout", "-o", "json"))[1])["failure"]["count"] == 1
    assert len(json.loads((await shoal("override", "n1", "-o", "json"))[1])["lifted"]) == 1


async def test_show_prints_the_models_loaded_in_inference_engines(shoal, backend, make_node):
    engines = Engines(ollama_running=True, models=(ResidentModel(name="qwen", engine="ollama", expires_at=1090.0),))
    backend.view = backend.view.replace(attrs.evolve(make_node(2), engines=engines))
    out = (await shoal("show", "n2"))[1]
    assert "engines\n  ollama_running  true\n" in out
    assert ["for_s", "90"] in words(out)
    assert json.loads((await shoal("show", "n2", "-o", "json"))[1])["engines"]["models"][0]["name"] == "qwen"
