"""Words about the choice of a node are obeyed or quoted, and other words stay quiet. The answers are model-labelled."""

import pickle
import re

import attrs
import pytest
from shoal.capabilities import NodeCapabilities
from shoal.placement import NodeRecord, Options, Policy, Task, View, place, select_best_node
from shoal.placement.request.task import Reading

BOX = {"cpu_count": 32, "ram_mb": 131072, "gpu_nvidia": True, "gpu_count": 4, "gpu_vram_mb": 49152, "cuda": 1208}
NODES = [
    NodeRecord(node_id=f"id-{name}", name=name, capabilities=NodeCapabilities(BOX | labels))
    for name, labels in {
        "a": {"arch": "amd64", "rack": "a", "price": 1},
        "Big-Box": {"arch": "arm64", "rack": "b", "site": "EU-West"},
    }.items()
]


def decide(words, options=None, **fields):
    task = {"description": words, **fields}
    return place(View.of(NODES), task, policy=Policy.agent, now=0.0, options=options or Options())


def quoted(decision):
    ignored = (warning for warning in decision.warnings if warning.startswith("the answer ignores"))
    return [words for warning in ignored for words in re.findall("'([^']*)'", warning)]


@pytest.mark.parametrize(
    ("words", "demand"),
    [
        ("needs 3+ GPUs", "3 GPUs"),
        ("2+ free GPUs", "2 GPUs"),
        ("train with 64+ cores", "64 CPUs"),
        ("8+ CPU cores", "8 CPUs"),
        ("16+CPUs", "16 CPUs"),
        ("train with >= 2 GPUs", "2 GPUs"),
        ("gpu with >= 40GB", "37.3GiB of GPU memory"),
        ("train on up to 2 GPUs", "2 GPUs"),
        ("analyze 40+ core dumps", "None"),
        ("summarise 200+ threads", "None"),
        ("resize 100+ images across GPUs", "None"),
    ],
)
def test_a_minimum_such_as_3_plus_gpus_becomes_a_demand_without_a_warning(words, demand):
    decision = decide(words)
    assert (str(decision.situation.task.demand), quoted(decision)) == (demand, [])


def test_cuda_12_plus_is_not_parsed_as_a_gpu_count():
    decision = decide("CUDA 12+ GPUs")
    assert (decision.situation.task.demand, quoted(decision)) == (None, ["cuda 12+"])


@pytest.mark.parametrize("words", ["RTX 30+ GPUs", "dx 12+ gpus", "zen 3+ cores", "Windows 10+ CPUs"])
def test_a_hardware_generation_with_a_plus_gets_a_warning_and_excludes_no_node(words):
    decision = decide(words)
    assert (decision.ok, decision.situation.task.demand, len(quoted(decision))) == (True, None, 1)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("a 64+ core machine", "64+ core"),
        ("train, GPUs: 4", "gpus: 4"),
        ("2 GPUs, or better 4 GPUs", "4 gpus"),
        ("a quad-core machine", "quad-core"),
        ("a hundred GPUs", "hundred gpus"),
        ("compile with 64+ threads", "64+ threads"),
        ("train on two cards", "2 cards"),
        ("2+ 24GB GPUs", "2+ 24gb gpus"),
        ("40+ GB of VRAM", "40+ gb"),
        ("train with CUDA >= 12", "cuda >= 12"),
        ("2+ A100s", "2+ a100s"),
        ("a GPU with driver 550", "driver 550"),
        ("a GPU with CUDA 12.8", "cuda 12.8"),
        ("2 nodes with a GPU", "2 nodes"),
        ("python train.py on 3+ nodes", "3+ nodes"),
        ("more than 2 GPUs", "more than 2 gpus"),
        ("train with > 2 GPUs", "> 2 gpus"),
        ("8 cores or fewer", "8 cores or fewer"),
        ("below 16GB of RAM", "below 16gb"),
        ("compile with at most 8 cores", "at most 8 cores"),
        ("a GPU with <= 16GB", "with <= 16GB"),
        ("build for arm64", "arm64"),
        ("2 Hopper GPUs", "hopper gpus"),
        ("cheapest node with a GPU", "cheapest node"),
        ("the least loaded machine", "least loaded machine"),
        ("the node with the most free memory", "node with the most free memory"),
        ("a GPU in rack a", "rack a"),
        ("compile at site eu-west.", "site eu-west"),
        ("compile on big-box", "on big-box"),
        ("compile on node a", "on node a"),
    ],
)
def test_unparsed_hardware_phrases_are_quoted_in_a_warning(words, expected):
    assert expected in quoted(decide(words))
    assert expected in quoted(select_best_node(NODES, words))


@pytest.mark.parametrize(
    "words",
    [
        "train for 300 epochs",
        "train on 2 GPUs 10 times",
        "2 GPUs, and use both of the 2 GPUs",
        "distribute over 2 GPUs",
        "a GPU with more than 16GB",
        "at least 8 cores",
        "OCR for 300 business cards",
        "upgrade to node 20",
        "latest model",
        "find the largest server log",
        "profile the most common GPU kernels",
        "ada compiler test suite",
        "compile on arm64",
        "cross-compile for arm64",
        "GOARCH=arm64 go build ./...",
        "unpack app-cuda12.tar for linux/arm64",
        "train a price model on a GPU",
        "compile the rack server",
    ],
)
def test_descriptions_without_unparsed_hardware_get_no_warning(words):
    assert quoted(decide(words)) == []


@pytest.mark.parametrize(
    ("words", "obeying", "other"),
    [
        ("a GPU in rack a", "rack=a", "rack=b"),
        ("a GPU in rack a", "node.name=a", "node.name=Big-Box"),
        ("compile rack=a", "rack=a", "rack=b"),
        ("compile on big-box", "node.name=Big-Box", "node.name=a"),
        ("build for aarch64", "arch=arm64", "arch=amd64"),
        ("a GPU with CUDA 12.8", "cuda>=12.8", "cuda>=11.0"),
        ("more than 2 GPUs", "gpu_count>2", "gpu_count>=2"),
        ("compile with at most 32 cores", "cpu_count<=32", "cpu_count>=32"),
    ],
)
def test_an_unparsed_phrase_gets_no_warning_if_the_requirement_already_covers_it(words, obeying, other):
    assert quoted(decide(words, requirement=obeying)) == []
    assert len(quoted(decide(words, requirement=other))) == 1


def test_an_unparsed_phrase_gets_no_warning_if_the_count_or_demand_already_covers_it():
    assert quoted(decide("compile on 2 nodes", Options(count=2))) == []
    assert quoted(decide("train, GPUs: 4", demand={"gpus": 4})) == []
    assert quoted(decide("train, GPUs: 4", demand={"gpus": 2})) == ["gpus: 4"]


@pytest.mark.parametrize(("words", "is_guess"), [("cheapest node", True), ("in rack a", True), ("2 nodes", False)])
def test_a_description_with_only_ambiguous_phrases_warns_that_the_result_is_a_guess(words, is_guess):
    """`shoal explain` takes its exit code from this warning."""
    assert any("only a guess" in warning for warning in decide(words).warnings) == is_guess


def test_a_phrase_gets_a_warning_once_a_node_gains_the_label_or_name_that_it_mentions():
    view = View.of(NODES)
    moved = view.replace(NodeRecord(node_id="id-a", name="c", capabilities=NodeCapabilities(BOX | {"row": 7})))
    assert quoted(place(view, "compile in row seven on c", now=0.0)) == []
    assert quoted(place(moved, "compile in row seven on c", now=0.0)) == ["row 7", "on c"]


def test_a_parse_result_pickled_by_an_older_release_loads_with_empty_left_over():
    state = {name: value for name, value in Reading().__getstate__().items() if name not in ("left_over", "rest")}
    old = Reading.__new__(Reading)
    old.__setstate__(state)
    assert pickle.loads(pickle.dumps(old)).left_over == ()


def test_a_task_subclass_keeps_its_attributes_when_its_description_mentions_a_label():
    class Job(Task):
        def __init__(self, words):
            super().__init__(**attrs.asdict(select_best_node([], words).situation.task, recurse=False))
            object.__setattr__(self, "owner", "ann")

    decision = select_best_node(NODES, Job("compile in rack a"))
    assert (decision.situation.task.owner, quoted(decision)) == ("ann", ["rack a"])


@pytest.mark.parametrize("name", [None, 7])
def test_a_node_whose_name_is_not_a_string_is_still_chosen(name):
    node = attrs.evolve(NODES[0], name=name)
    assert select_best_node([node], "backup on sunday").ok
    assert place(View.of([node]), "backup on sunday", now=0.0).ok
