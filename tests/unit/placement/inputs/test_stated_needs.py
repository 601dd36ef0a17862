"""The library obeys the needs in a text, loses no node that may meet them, and says what it could not check."""

from pathlib import Path

import attrs
import pytest
from shoal import placement
from shoal.agent.client.values import Node, Vitals
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.placement import NodeFacts, NodeRecord, NodeVitals, Policy, Task, View, select_best_node
from shoal.placement.resources.demand import Demand
from shoal.placement.resources.usage import Usage
from shoal.placement.wire.requests import task_from_map

VLLM = Task(command="vllm serve Qwen/Qwen2.5-7B --api-key secret")
CARDS = {"gpu_count": 2, "gpu_vram_mb": 24564, "gpu_name": "NVIDIA GeForce RTX 4090"}
SMALL = {"ram_mb": 8192, "tool_ollama": True}


def record(labels, name="own", **fields):
    return NodeRecord(node_id=name, capabilities=NodeCapabilities(labels), **fields)


def verdict(node, task):
    """Returns how all functions judge the node: it fits, is excluded, or is chosen with an unchecked need."""
    decision = select_best_node([node], task)
    assert decision.ok == (not placement.reasons_against(node, task))
    assert decision.warnings == placement.explain_placement([node], task).hints
    if not decision.ok:
        return "excluded"
    return "unchecked" if any("own does not" in text for text in decision.warnings) else "fits"


@pytest.mark.parametrize(
    ("task", "labels", "expected"),
    [
        ("train on 2 GPUs", CARDS, "fits"),
        ("train on 3 GPUs", CARDS, "excluded"),
        ("train on 2 GPUs", {"cpu_count": 8}, "excluded"),
        ("train on a GPU", {"gpu_nvidia": False, "gpu_pci_count": 1}, "excluded"),
        ("train on a GPU", {"gpu_count": 0, "gpu_name": "Tesla T4"}, "excluded"),
        ("train on a GPU", {"gpu": True}, "fits"),
        ("train on 16 GPUs", {"gpu_nvidia": True}, "unchecked"),
        ("a GPU with 24 GB", CARDS, "fits"),
        ("a GPU with 40 GB", CARDS, "excluded"),
        ("a GPU with 40 GB", CARDS | {"gpu_vram_max_mb": 49140}, "fits"),
        ("a GPU with 40 GB", {"gpu_count": 1}, "unchecked"),
        ("a GPU with 40 GB", {"gpu_memory_unified": True, "ram_mb": 65536}, "fits"),
        ("train on two 4090s", CARDS, "fits"),
        ("train on three 4090s", CARDS, "excluded"),
        ("train on an RTX 4090", {"gpu_name": "RTX4090"}, "fits"),
        ("train on an A100", CARDS, "excluded"),
        ("train on an A10", {"gpu_name": "A100"}, "excluded"),
        ("train on an A100", CARDS | {"gpu_models": "a100,geforce-rtx-4090"}, "fits"),
        ("train on an A100", {"gpu_nvidia": True}, "unchecked"),
        ("compile on 8 cores", {"cpu_count": 8}, "fits"),
        ("compile on 9 cores", {"cpu_count": 8}, "excluded"),
        ("compile on 9 cores", SMALL, "unchecked"),
        ("needs 8 GiB of RAM", SMALL, "fits"),
        ("needs 9 GiB of RAM", SMALL, "excluded"),
        ("needs 9 GiB of RAM", CARDS, "unchecked"),
        ("llama3:70b", SMALL, "excluded"),
        ("llama3:70b", SMALL | CARDS, "fits"),
        ("llama3:70b", SMALL | {"gpu_nvidia": True}, "unchecked"),
        ("llama3:70b", {"cpu_count": 8}, "unchecked"),
        ("ollama pull llama3:70b", SMALL, "fits"),
        ("download the fine-tuned Llama-2-70b-chat with huggingface-cli", SMALL, "fits"),
        ("python download_model.py Qwen/Qwen2.5-72B", SMALL | {"tool_python": True}, "fits"),
        ("start the download of llama3:70b for inference", SMALL, "fits"),
        ("Re-download: llama3:70b", SMALL, "fits"),
        ("sha256sum llama-70b.gguf", SMALL, "fits"),
        ("download llama3:70b and load it", SMALL, "excluded"),
        ("remove the typos using llama3:70b", SMALL, "excluded"),
        ("convert it with ffmpeg", SMALL, "unchecked"),
        (Task(command=[Path("/bin/sleep"), 5]), SMALL, "fits"),
        (Task(command=["llama-server", "-m", Path("llama-70b.gguf"), "--port", 8000]), SMALL, "excluded"),
        (VLLM, CARDS, "fits"),
        (VLLM, {"ram_mb": 1 << 20}, "excluded"),
        (VLLM, {"gpu_vram_mb": 8000}, "excluded"),
        (VLLM, {"gpu_nvidia": True}, "unchecked"),
        (Task(description="train on 8 GPUs"), SMALL, "fits"),
        ({"description": "train on 8 GPUs", "infer": False}, SMALL, "fits"),
    ],
)
def test_a_node_is_excluded_only_if_its_labels_contradict_the_task_description(task, labels, expected):
    assert verdict(record(labels), task) == expected


def test_needs_in_a_task_description_are_checked_against_total_cores_but_free_gpus_and_memory():
    assert verdict(record({"cpu_count": 8}, usage=Usage(claimed=(("cpus", 8000),))), "needs 8 cores") == "fits"
    assert verdict(record(CARDS, gpus_taken=(1,)), "train on 2 GPUs") == "excluded"
    used = record(CARDS | SMALL, vitals=NodeVitals(ram_available_mb=1000, gpu_vram_free_mb=9000))
    assert verdict(used, "needs 2 GB of RAM") == verdict(used, "a GPU with 10 GB") == "excluded"
    assert verdict(used, "a GPU with 8 GB") == "fits"


@pytest.mark.parametrize(("gib", "expected"), [(4, "fits"), (8, "unchecked"), (9, "excluded")])
def test_a_ram_need_in_a_description_is_checked_against_a_client_nodes_available_memory(gib, expected):
    node = Node("own", "own", labels={"ram_mb": 16384}, vitals=Vitals(ram_available_mb=8192, reserved_mb=4096))
    assert verdict(node, f"needs {gib} GiB of RAM") == expected


def test_a_small_node_fits_a_large_model_that_it_has_already_loaded():
    engines = placement.Engines(models=(placement.ResidentModel(engine="ollama", name="llama3:70b"),))
    assert verdict(record(SMALL, engines=engines), "llama3:70b") == "fits"


def test_a_client_node_low_on_free_memory_is_kept_if_ollama_might_have_the_model_loaded():
    labels = {"ram_mb": 65536, "tool_ollama": True, "tool_llama_server": True}
    node = Node("own", "own", labels=labels, vitals=Vitals(ram_available_mb=15000))
    assert verdict(node, "ollama run llama3:70b") == "unchecked"
    assert verdict(node, "ollama run llama3.1:405b") == "excluded"
    assert verdict(node, "llama-server -m llama-70b.gguf") == "excluded"


def test_placement_warns_when_it_cannot_check_the_needs_in_a_task_description():
    assert verdict(NodeFacts("own"), "train on 8 GPUs") == "unchecked"
    for policy in (Policy.banded, Policy.contract):
        decision = placement.place([record(SMALL)], "train on 8 H100 GPUs", policy=policy)
        assert decision.ok
        assert "ignores 8 GPUs, the GPU model h100" in decision.warnings[0]


def test_needs_in_a_description_change_neither_the_ranking_nor_the_fit_score():
    nodes = [record(CARDS | {"cpu_count": cpus}, f"n{cpus}") for cpus in (4, 64, 8)]
    text = "train on a GPU with 4 cores"
    read, named = (placement.place(nodes, text, policy=policy) for policy in (None, Policy.banded))
    assert (read.eligible, read.fit_score) == (named.eligible, named.fit_score)


def test_a_failed_placement_quotes_the_text_read_as_a_need_and_suggests_a_workaround():
    (warning,) = select_best_node([record(SMALL)], VLLM).warnings
    assert warning.startswith("'vllm serve --model=Qwen/Qwen2.5-7B' was read as a need for 1 GPU")
    assert "Task(description=...)" in warning
    assert not select_best_node([record(CARDS)], attrs.evolve(VLLM, requirement="ssd")).warnings


@pytest.mark.parametrize("policy", [None, Policy.agent])
def test_a_range_in_a_description_is_a_requirement_only_if_some_node_has_that_label(policy):
    records = [record({"slots": 6}, "six"), record({"slots": 2}, "two"), record(SMALL)]
    for nodes in (records, View.of(records)):
        assert len(placement.place(nodes, "slots 4..8", policy=policy, now=0.0).eligible) == 1
        assert len(placement.place(nodes, "frames 1..100", policy=policy, now=0.0).eligible) == 3


@pytest.mark.parametrize(
    ("text", "is_warned"),
    [
        ("compile zone=b", True),
        ("compile with build.sh on zone=b", True),
        ("python train.py lr=0.1", False),
        ("./render scene=b", False),
        ("render frames 1..100", False),
    ],
)
def test_a_key_value_pair_gets_a_warning_in_prose_but_not_in_a_command_line(text, is_warned):
    decision = select_best_node([record({"zone": "a", "tool_python": True})], text)
    assert decision.ok
    assert bool(decision.warnings) is is_warned


def test_a_tasks_command_does_not_change_the_scope_under_which_its_runs_are_recorded():
    assert placement.recording_scope("own", VLLM) == placement.recording_scope("own", Task())


@pytest.mark.parametrize("policy", [None, Policy.agent])
def test_a_likely_gpu_name_that_no_node_has_is_ignored_with_a_warning(policy):
    (warning,) = placement.place([record(SMALL)], "train on a T4", policy=policy).warnings
    assert "ignores 't4'" in warning
    with_t4 = NodeRecord(node_id="t", capabilities=NodeCapabilities({}, [DeviceGroup(kind="gpu", model="tesla-t4")]))
    decision = placement.place([record(SMALL), with_t4], "train on a T4", policy=policy)
    assert (len(decision.eligible), decision.warnings) == (1, ())


@pytest.mark.parametrize(
    "text",
    [
        "send 512B packets",
        "simulate 100 billion particles",
        "train job 3f2a1c00-123b-41d4-a716-446655440000",
        "print invoice-500b.pdf",
        "call llama3:70b through the API",
        "python ask.py --base-url http://gpu-box:8000/v1 --model Qwen/Qwen2.5-72B",
        "crawl with 64 threads",
        "analyze 20 core dumps",
        "compile with up to sixty-four cores",
        "compile on 4-16 cores",
        "use a GPU if available",
        "train, preferably on an A100",
        "a GPU or 8 cores",
        "64 cores across 8 nodes",
        "a node with 500 GB of scratch",
        "python fit.py --epochs 100 cpu",
        'git commit -m "support 8 GPUs"',
        "run on an N100",
    ],
)
def test_text_that_only_resembles_a_resource_need_warns_but_excludes_no_node(text):
    decision = select_best_node([record(SMALL | {"cpu_count": 8})], text)
    assert decision.ok
    assert any("if that is a need" in warning for warning in decision.warnings)


@pytest.mark.parametrize(
    "text",
    [
        "compile on 12-16 cores",
        "compile with 64 threads",
        "16 cores, and a GPU if available",
        "Qwen/Qwen2.5-72B with up to 4 cores",
        "Qwen 72B",
        "serve a 72b",
        "a GPU node",
    ],
)
def test_an_unambiguous_need_in_a_description_excludes_a_node_that_is_too_small(text):
    assert verdict(record(SMALL | {"cpu_count": 8}), text) == "excluded"


def by_need(task):
    """Returns the task that the order by need places, and its warnings about doubtful words."""
    cards = [DeviceGroup(kind="gpu", model="a100", count=8)]
    node = NodeRecord(node_id="own", capabilities=NodeCapabilities({"cpu_count": 64, "ram_mb": 1 << 20}, cards))
    of_view = placement.place(View.of([node]), task, policy=Policy.agent, now=0)
    of_list = placement.place([node], task, policy=Policy.agent)
    doubts = [text for text in of_view.warnings if text.startswith("a need was read")]
    assert doubts == [text for text in of_list.warnings if text.startswith("a need was read")]
    return of_view.situation.task, doubts


@pytest.mark.parametrize(
    ("text", "quoted", "need"),
    [
        ("copy invoice-400b.pdf", "invoice-400b.pdf", "invoice-400b.pdf"),
        ("query the 70b", "70b", "70b"),
        ("train with up to 8 GPUs", "up to 8 gpus", "8 GPUs"),
        ("compile on 4-16 cores", "4-16", "16 CPUs"),
        ("crawl with 64 threads", "64 threads", "64 CPUs"),
        ("use a GPU if available", "a gpu if available", "1 GPU"),
        ("train, preferably on an A100", "preferably on an a100", "1 GPU"),
        ("on an A100, with up to 4 cores", "up to 4 cores", "1 GPU, 4 CPUs"),
    ],
)
def test_placement_quotes_an_ambiguous_resource_need_in_a_warning(text, quoted, need):
    task, (warning,) = by_need(text)
    assert str(task.demand or task.model.name) == need
    assert f" in {quoted!r};" in warning


@pytest.mark.parametrize(
    "task",
    [
        "run a 7b model",
        "uses up to 16GB of RAM",
        "uses up to 16GB of RAM, prefer short runs",
        "on an A100, prefer short runs",
        "Run Qwen/Qwen2.5-72B, ideally today",
        attrs.evolve(task_from_map({"description": "crawl with 64 threads"}), demand=Demand(cpus_milli=64_000)),
        task_from_map({"description": "copy invoice-400b.pdf", "model": "llama3:8b"}),
    ],
)
def test_placement_gives_no_warning_for_harmless_phrases_in_a_task_description(task):
    assert by_need(task)[1] == []


def test_a_failed_placement_names_the_tool_label_that_the_description_implies():
    (warning,) = select_best_node([record({"ram_mb": 65536})], "ollama run llama3:8b").warnings
    assert warning.startswith("'ollama run llama3:8b' was read as a need for the label tool_ollama;")
