"""A condition in a description is obeyed or refused, alike by agent and library. The answers are model-labelled."""

import itertools
import pickle
import re
import shlex

import attrs
import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.placement import (
    NodeRecord,
    Options,
    PlacementError,
    Policy,
    Preference,
    Task,
    View,
    infer_requirements,
    place,
    reasons_against,
    select_best_node,
)
from shoal.placement.request.task import Reading, UnappliedCondition

BOX = {"cpu_count": 128, "ram_mb": 1 << 19, "gpu_count": 4, "cuda": 1208, "kernel": "6.1", "tool_python": True}
CARDS = [DeviceGroup(kind="gpu", vendor="nvidia", model="a100", count=4, vram_mb=81920)]
NODES = [
    NodeRecord(node_id=f"id-{name}", name=name, capabilities=NodeCapabilities(BOX | labels, CARDS))
    for name, labels in {
        "a": {"arch": "amd64", "rack": "a", "price": 1, "spot": True, "tool_git": True, "tool_cargo": True},
        "Big-Box": {"arch": "arm64", "rack": "b", "site": "EU-West", "licenses": "matlab,comsol", "tool_blender": True},
    }.items()
]


def by_agent(task, options):
    return place(View.of(NODES), task, policy=Policy.agent, now=0.0, options=options)


def by_library(task, options):
    return place(NODES, task, options=options)


@pytest.fixture(params=[by_agent, by_library])
def decide(request):
    """Returns a function that places a description, given flags by their names."""

    def decide(words, **flags):
        task = {"description": words, "demand": {}}
        options = {}
        for name, value in flags.items():
            if name in ("require", "model"):
                task[{"require": "requirement"}.get(name, name)] = value
            elif name == "prefer":
                options[name] = [Preference(requirement=parse_requirement(value))]
            elif name in ("avoid", "count"):
                options[name] = int(value) if name == "count" else value
            else:
                task["demand"][name] = value
        return request.param(task, Options(**options))

    return decide


@pytest.mark.parametrize(
    ("words", "flag"),
    [
        ("train with up to 4 GPUs", "--gpus 4"),
        ("compile with at most eight cores", "--cpus 8"),
        ("8 cores or fewer", "--cpus 8"),
        ("postgres backup, 4 cpus max", "--cpus 4"),
        ("below 16GB of RAM", "--require 'ram_mb<16GB'"),
        ("a GPU with no more than 8 GB", "--require 'gpu_memory_mb<=8GB'"),
        ("2-4 GPUs", "--gpus 4"),
        ("between 8 and 16 cores", "--cpus 16"),
        ("8 to 16 GB of RAM", "--memory 16GB"),
        ("use a GPU if available", "--prefer 'gpu_count>=1'"),
        ("ideally 2 GPUs", "--gpus 2"),
        ("train, preferably on an A100", "--prefer 'gpu[model=*a100*]'"),
        ("compile, preferably on linux", "--prefer os=linux"),
        ("a GPU or 8 cores", "--prefer 'gpu_count>=1' --cpus 8"),
        ("more than 2 GPUs", "--gpus 3"),
        ("train, GPUs: 4", "--gpus 4"),
        ("2 GPUs, or better 4 GPUs", "--gpus 4"),
        ("train on two cards", "--gpus 2"),
        ("python train.py --gpus 4", "--gpus 4"),
        ("needs 40GB", "--memory 40GB"),
        ("a GPU with CUDA 12.8", "--require 'cuda>=12.8'"),
        ("CUDA 12+ GPUs", "--require 'cuda>=12' --gpus 1"),
        ("a GPU with driver 550", "--require 'nvidia_driver>=550'"),
        ("2 Hopper GPUs", "--require 'gpu_compute_capability>=9.0' --gpus 2"),
        ("build for aarch64", "--require arch=arm64"),
        ("a node with 500 GB of storage", "--require 'disk_root_mb>=500GB'"),
        ("needs 10G ethernet", "--require 'net_max_mbps>=10000'"),
        ("2 nodes with a GPU", "--count 2"),
        ("cheapest node with a GPU", "--prefer 'price<=1'"),
        ("a GPU in rack a", "--require rack=a"),
        ("a GPU in rack z", "--require rack=z"),
        ("compile at site eu-west.", "--require site=EU-West"),
        ("compile in eu-west", "--require site=EU-West"),
        ("train on a GPU where price<=2", "--require 'price<=2'"),
        ("compile with build.sh on rack=b", "--require rack=b"),
        ("compile it on has(hipaa)", "--require 'has(hipaa)'"),
        ("compile, but not on arch=arm64", "--require 'arch!=arm64'"),
        ("compile, don't run it on nodes with rack=a", "--require 'rack!=a'"),
        ("./build except on rack in (a, c)", "--require '!(rack in (a, c))'"),
        ("./build on length>3, rack=b", "--require rack=b"),
        ("can it compile on rack=b?", "--require rack=b"),
        ("compile on `rack=b`", "--require rack=b"),
        ("compile on a spot node", "--require spot"),
        ("compile, no spot nodes", "--require '!spot'"),
        ("compile on big-box", "--require node.name=Big-Box"),
        ("compile on node a", "--require node.name=a"),
        ("compile, not on big-box", "--avoid Big-Box"),
        ("compile, but not in rack b", "--require 'rack!=b'"),
        ("llama3.1:8b, but not on the A100", "--require 'gpu[model!=*a100*]'"),
        ("a GPU but not NVIDIA", "--require 'gpu[vendor!=nvidia]'"),
        ("a build, but not on the mac", "--require 'os!=darwin'"),
        ("compile, keep it off big-box", "--avoid Big-Box"),
        ("compile on my big-box", "--require node.name=Big-Box"),
        ("compile for at most $2/h", "--require 'price<=2usd/h'"),
        ("compile on not tool_git", "--require '!tool_git'"),
        ("compile with build.sh on not arch=amd64.", "--require 'arch!=amd64'"),
        ("an A100 or H100", "--gpus 1 --require '(gpu[model=*a100*] | gpu[model=*h100*])'"),
        ("at least a T4", "--gpus 1 --require 'gpu[model=*t4*]'"),
        ("2 GPUs with 48GB in total", "--gpus 2 --gpu-memory 24GB"),
        ("16 cores across 2 nodes", "--cpus 8 --count 2"),
        ("needs GPUs, at least 4", "--gpus 1"),
        ("cpus: 2 and 7 GB of RAM", "--cpus 2"),
        ("multi-GPU training", "--gpus 2"),
        ("a GPU with bf16 support", "--require 'gpu_compute_capability>=8.0'"),
        ("a machine without a GPU", "--require '!(gpu_count>=1)'"),
        ("too slow without a GPU", "--gpus 1"),
        ("needs 8 cores and doesn't need a GPU", "--cpus 8"),
        ("it crashes on ARM", "--require 'arch!=arm64'"),
        ("doesn't work without docker", "--require tool_docker"),
        ("the job peaks at about 90 GB resident", "--memory 90GB"),
        ("load a 300 GB graph into memory", "--memory 300GB"),
        ("4 workers with 16 GB each", "--cpus 4 --memory 16GB"),
        ("gpu=1 cpu=4 mem=16G", "--gpus 1 --cpus 4 --memory 16GB"),
        ("a spot machine is what I want", "--require spot"),
        ("it outgrew 16 GB, so give me 100 GiB of memory", "--memory 102400MiB"),
        ("an eu-west-based host", "--require site=EU-West"),
        ("only machines that cost nothing", "--require 'price<=0'"),
        ("64 MPI ranks", "--cpus 64"),
        ("braucht 2 Grafikkarten", "--gpus 2"),
        ("needs 2 TB of scratch disk", "--require 'disk_root_mb>=2TB'"),
        ("needs 5 TB free", "--require 'disk_root_mb>=5TB'"),
        ("a machine with infiniband", "--require 'rdma_active_ports>=1'"),
        ("any Ubuntu 24.04 machine", "--require 'distro=ubuntu, distro_version=24.04'"),
        ("build the iOS app", "--require os=darwin"),
        ("on-prem only", "--require 'lacks(cloud)'"),
        ("less than 50 cents per hour", "--require 'price<0.5'"),
        ("needs a MATLAB licence", "--require licenses=matlab"),
        ("blender -b scene.blend", "--require tool_blender"),
        ("send it to big-box", "--require node.name=Big-Box"),
        ("sbatch --mem=200G --cpus-per-task=16 job.sh", "--memory 200GB --cpus 16"),
        ("sbatch --exclude=big-box job.sh", "--avoid Big-Box"),
        ("srun --gres=gpu:2 ./train", "--gpus 2"),
        ("torchrun --nproc_per_node=4 train.py", "--gpus 4"),
        ("CUDA_VISIBLE_DEVICES=0,1,2 python train.py", "--gpus 3"),
        ("./container.sh run --gpus all trainer", "--gpus 1"),
        ("picard -Xmx48g MarkDuplicates", "--memory 48GB"),
        ("ask the 13b", "--model 13b"),
        ("run the tests in room 13b", "--model 13b"),
        ("compare llama3:8b and llama3:70b", "--model llama3:70b"),
    ],
)
def test_a_condition_that_is_not_applied_is_refused_with_a_flag_that_lifts_the_refusal(decide, words, flag):
    with pytest.raises(PlacementError, match=rf"say it with {re.escape(flag)}(;| \().*--literally"):
        decide(words)
    flags = {name[2:].replace("-", "_"): value for name, value in itertools.batched(shlex.split(flag), 2, strict=True)}
    assert not decide(words, **flags).warnings


@pytest.mark.parametrize("words", ["needs rust", "on a quiet server", "must stay in Germany", "on Ann's workstation"])
def test_a_demand_in_unknown_words_is_refused_until_the_request_selects_nodes(decide, words):
    with pytest.raises(PlacementError, match=r"give the needs as flags, with --literally"):
        decide(words, cpus=1)
    assert decide(words, require="rack=a").node.name == "a"


@pytest.mark.parametrize(
    ("words", "asked"),
    [
        ("a 64+ core machine", "64 CPUs"),
        ("a quad-core machine", "4 CPUs"),
        ("run it with 500+ GiB RAM", "500GiB of memory"),
        ("two hundred gigs of RAM", "200GiB of memory"),
        ("40+ GiB of VRAM", "40GiB of GPU memory"),
        ("8 vCPUs, 30 GiB", "8 CPUs, 30GiB of memory"),
        ("two GPUs with 40GiB each", "2 GPUs with 40GiB each"),
        ("2x A100 40GiB", "2 GPUs with 40GiB each"),
        ("GPU required", "1 GPU"),
        ("for each sample, align it with 8 cores", "8 CPUs"),
    ],
)
def test_a_need_that_fills_a_phrase_is_read(words, asked):
    assert str(by_agent(words, Options()).situation.task.demand) == asked


@pytest.mark.parametrize(
    "sentence", ["compile it on {}", "compile with build.sh on {}.", "compile without docker on {}"]
)
@pytest.mark.parametrize(
    "term",
    [
        "rack not in (a, c)",
        "rack NOT IN(a)",
        "rack notin (a)",
        "rack in (b, c)",
        "arch not in (amd64)",
        "rack != a",
        "rack == b",
        "site=EU-*",
        "gpu_vram_mb 16GB..24GB",
        'site=glob("EU *")',
        "price > 0.5",
        "price>=number(0.5)",
        "price 0.5..1.5",
        "price 1 .. 2",
        "price number(1)..number(2)",
        "kernel v6.2..v7",
        "!spot",
        "!has(spot)",
        "lacks(spot)",
        "not (arch=amd64)",
        "!(rack=a, arch=amd64)",
        "rack=b or rack=c",
        "arch=arm64 | arch=riscv64",
        "has(site) | hipaa",
        "node.name not in (a)",
        "npu[vendor=intel]*2",
        "runtime(ray, role=worker)",
    ],
)
def test_each_form_of_term_in_a_sentence_is_refused_with_the_requirement_that_works(decide, sentence, term):
    words = sentence.format(term)
    with pytest.raises(PlacementError, match=re.escape(f"say it with --require {shlex.quote(term)};")):
        decide(words)
    assert decide(words, require=term).ok == decide("compile", require=term).ok


@pytest.mark.parametrize("words", ["needs 500GB of free disk", "500GB of free space", "a node with 500 GB of scratch"])
def test_a_need_for_disk_space_is_settled_by_the_total_size_or_by_a_counter(decide, words):
    with pytest.raises(
        PlacementError, match=r"only their disk's total size; say it with --require 'disk_root_mb>=500GB';"
    ):
        decide(words)
    assert not decide(words, resources={"scratch_gb": 500}).ok


@pytest.mark.parametrize(
    "words",
    [
        "train for 300 epochs",
        "2 GPUs, and use both of the 2 GPUs",
        "a GPU with more than 16GB",
        "OCR for 300 business cards",
        "upgrade to node 20",
        "find the largest server log",
        "ping 200 servers",
        "ada compiler test suite",
        "cross-compile for arm64",
        "train a price model on a GPU",
        "compile the rack server",
        "fix a bug in kernel space",
        "filter reads with length>=150",
        "python train.py price=3",
        "render frames 1..100",
        "count the tool_calls",
        "delete the rows with id not in (1, 2, 3)",
        "skip reads that are not length>=150 or quality>30",
        "docker is not (really) needed",
        "train the model (resnet), which has (some) bugs",
        "compile on os_name=x and cpu_count>=2.",
        "print the price > out.txt",
        "make rack=c || echo failed",
        "find . -not -name rack=a",
        'report -c "select 1 from t where rack not in (1, 2)"',
        "cargo build --release",
        "fix the test that does not pass",
        "build the docs, no GPU needed",
        "water the plants",
        "print order-900b.docx",
        "simulate 100 billion particles",
        "train job 3f2a1c00-923b-41d4-a716-446655440000",
        "process 200 core dumps",
        "find flights under $100",
        "read about python 3.12",
        "keep the logs off the screen",
        "scan 2 terabytes of logs",
        "python fit.py --epochs 900 cpu",
        'git commit -m "support 8 GPUs"',
        "run on an N100",
        "back up 3 TB of photos",
        "convert a 200 GB dataset to parquet",
        "train on 200 GB of images",
        "analyze 5G network traces",
        "update the GPU dashboard",
        "summarise 200 threads from the forum",
        "train a support vector machine",
        "train from scratch",
        "bwa-mem2 alignment",
        "compile the Linux kernel",
        "need to rerun the tests",
        "do not train on the test set",
        "doesn't need much memory",
        "dd if=/dev/zero of=test.img bs=1G count=20",
        "python train.py --no-cuda --num-workers 4 --device cpu",
        "CUDA_VISIBLE_DEVICES= python train.py",
        "GOOS=darwin ./build --platform linux/arm64",
        "aws s3 ls --region eu-west",
    ],
)
def test_prose_is_placed_without_a_warning(decide, words):
    decision = decide(words)
    assert (decision.ok, decision.warnings) == (True, ())


@pytest.mark.parametrize(
    "words",
    [
        "needs 5+ GPUs",
        "two terabytes of memory",
        "train with 200+ cores",
        "train with >= 5 GPUs",
        "compile with 200 threads",
        "gpu with >= 90GB",
        "uses up to 900GB of RAM",
        "uses at most 900GB of RAM",
        "train on a T4",
        "something with an H100",
        "an AMD card",
        "iOS build, has to be a Mac",
        "a machine with go and 4 cores",
        "convert it with ffmpeg",
        "run a 9000b",
        "fine-tune a 900b",
        "9000b inference",
        "mine:9000b",
        "mine-9000b.gguf",
        "Qwen 9000B",
        "bays 7..8",
    ],
)
def test_a_need_excludes_the_nodes_that_lack_it(decide, words):
    assert not decide(words).ok


@pytest.mark.parametrize(
    ("words", "same", "other"),
    [
        ("a GPU in rack a", "node.name=a", "price=1"),
        ("a GPU in rack a", "rack in (a, c)", "spot"),
        ("compile rack=a", "rack=a", "price=1"),
        ("more than 3 GPUs", "gpu_count>3", "cpu_count>3"),
        ("a GPU with CUDA 12.9", "cuda>=11.0", "rack=a"),
        ("compile, not on a", "node.name!=a", "rack=b"),
    ],
)
def test_only_a_requirement_on_the_same_label_or_on_names_lifts_a_refusal(decide, words, same, other):
    assert not decide(words, require=same).warnings
    with pytest.raises(PlacementError):
        decide(words, require=other)


def test_each_condition_needs_its_own_flag(decide):
    with pytest.raises(PlacementError, match="say it with --cpus 8;"):
        decide("16 cores across 2 nodes", count=2)
    with pytest.raises(PlacementError, match="say it with --count 2 "):
        decide("16 cores across 2 nodes", cpus=8)
    with pytest.raises(PlacementError, match="say it with --memory 16GB;"):
        decide("4 workers with 16 GB each", cpus=4)
    assert len(decide("16 cores across 2 nodes", cpus=8, count=2).chosen) == 2


def test_a_number_of_any_length_is_refused_like_a_short_one(decide):
    with pytest.raises(PlacementError, match="looks like a need"):
        decide("9" * 400 + " GPUs across 2 nodes")


def test_a_limit_on_a_kind_of_gpu_needs_the_kind_restated_too(decide):
    with pytest.raises(PlacementError, match=re.escape("say it with --require 'gpu[model=*h100*]';")):
        decide("up to 2 H100s", gpus=2)


def test_the_cheapest_gpu_needs_a_gpu_beside_the_preference(decide):
    with pytest.raises(PlacementError, match="say it with --gpus 1;"):
        decide("the cheapest GPU", prefer="price<=1")


def test_a_count_of_things_is_no_context_length():
    assert by_agent("load test with 128k requests", Options()).situation.task.context_tokens == 0
    assert by_agent("summarize 128k tokens", Options()).situation.task.context_tokens == 128 * 1024


def test_a_command_is_never_refused_for_its_words():
    command = ["sbatch", "--mem=200G", "--gpus", "9", "--nodelist", "big-box", "needs a Mac"]
    assert by_agent({"command": command}, Options()).ok
    assert select_best_node(NODES, Task(command=command)).ok


def test_a_reading_that_the_last_release_pickled_keeps_its_gpus():
    reading = Reading.__new__(Reading)
    condition = UnappliedCondition("1 tb free", "is free disk space", "resource", "", "", (), "ask with --resource")
    state = {"may_name_gpus": True, "prose": "train on 5 a100s", "demand": None, "rest": "", "conditions": (condition,)}
    reading.__setstate__(state)
    assert (reading.gpu_name, str(reading.demand), reading.mentions) == ("a100s", "5 GPUs", ())
    assert not select_best_node(NODES, Task(reading=reading)).ok


def test_zero_gpus_drops_the_gpus_of_a_description(decide):
    assert decide("train on 8 H100s with 90 GB", gpus=0).ok
    assert decide("up to 8 GPUs", gpus=0).ok
    assert not decide("train on 8 GPUs", cpus=1).ok


def test_a_long_description_is_refused_unless_it_is_taken_literally(decide):
    text = "sort the notes. " * 70
    with pytest.raises(PlacementError, match="more than 1024 characters"):
        decide(text)
    assert select_best_node(NODES, Task(description=text)).ok
    assert select_best_node(NODES, {"description": text, "infer": False}).ok


def test_an_inference_is_made_of_any_text_and_refused_when_it_is_placed():
    inference = infer_requirements("move up to 8 GPUs to rack b")
    assert select_best_node(NODES, inference.task).ok
    with pytest.raises(PlacementError, match="up to 8 gpus") as refusal:
        select_best_node(NODES, inference)
    assert str(pickle.loads(pickle.dumps(refusal.value))) == str(refusal.value)


def test_a_bare_range_is_a_requirement_even_for_a_node_without_the_label():
    assert reasons_against(NODES[0], "bays 7..8")
    assert not reasons_against(NODES[0], "price 1..8")


def test_words_become_a_condition_once_a_node_has_the_label_or_name():
    view = View.of(NODES)
    moved = view.replace(NodeRecord(node_id="id-a", name="c", capabilities=NodeCapabilities(BOX | {"row": 7})))
    for words, quoted in (("compile in row seven", "'row 7'"), ("compile on c", "'c'")):
        assert place(view, words, now=0.0).ok
        with pytest.raises(PlacementError, match=quoted):
            place(moved, words, now=0.0)


def test_the_clusters_words_follow_its_labels_but_not_its_load():
    view = View.of(NODES)
    assert view.replace(attrs.evolve(NODES[0], gpus_taken=(1,))).index.words is view.index.words
    assert place(view, "compile on a hipaa disk", now=0.0).ok
    relabelled = view.replace(attrs.evolve(NODES[0], capabilities=NodeCapabilities(BOX | {"hipaa": True})))
    with pytest.raises(PlacementError, match="--require hipaa"):
        place(relabelled, "compile on a hipaa disk", now=0.0)
    assert place(relabelled.replace(NODES[0]), "compile on a hipaa disk", now=0.0).ok


@pytest.mark.parametrize("name", [None, 7])
def test_a_node_whose_name_is_not_a_string_is_still_chosen(name):
    node = attrs.evolve(NODES[0], name=name)
    assert select_best_node([node], "backup on sunday").ok
    assert place(View.of([node]), "backup on sunday", now=0.0).ok
