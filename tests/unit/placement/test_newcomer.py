"""Requirements and descriptions as a newcomer writes them. Each gets the meant nodes, or a spelling that does.

The texts and the meant nodes are model-labelled. A node is given by the first letter of its name.
"""

import shlex

import pytest
from shoal.capabilities import CapabilityError, DeviceGroup, NodeCapabilities, parse_requirement
from shoal.capabilities.requirement.review import review
from shoal.placement import (
    NodeRecord,
    Options,
    PlacementError,
    Policy,
    View,
    find_suitable_nodes,
    place,
)

GIB = 1024


def node(name, cpus, ram_gib, disk_gib, gpus=(), **labels):
    detected = {"os": "linux", "arch": "amd64", "hostname": name, "cpu_count": cpus, "ram_mb": ram_gib * GIB}
    detected |= {"disk_root_mb": disk_gib * GIB, "gpu_count": 0, "tool_python": True, "tool_ollama": True}
    for group in gpus:
        detected |= {"gpu_nvidia": True, "gpu_count": group.count, "gpu_vram_mb": group.vram_mb}
    return NodeRecord(node_id=name[0] * 32, name=name, capabilities=NodeCapabilities(detected | labels, gpus))


A100 = DeviceGroup(kind="gpu", vendor="nvidia", model="a100-sxm4-80gb", count=4, vram_mb=80 * GIB, compute=800)
RTX = DeviceGroup(kind="gpu", vendor="nvidia", model="geforce-rtx-4090", vram_mb=24 * GIB, compute=809)
NODES = [
    node("laptop", 8, 16, 500, zone="us-east", rack="a", price="0.10", python="3.9.18", link="1Gbit", uptime="99.5",
         kernel="6.1.0-13-amd64", roles="web", spot=True, tool_docker=True),
    node("trainer", 64, 256, 4000, [A100], zone="eu-west", rack="b", price="9.5", python="3.12.1", link="100Gbit",
         uptime="99.95", kernel="5.15.0-91-generic", roles="ml,batch", tool_docker=True, cuda=1204,
         gpu_name="NVIDIA A100-SXM4-80GB", distro="ubuntu", cpu_feature_avx512=True, disk_ssd_count=2),
    node("gamer", 16, 64, 2000, [RTX], zone="eu-west", rack="a", price="0.8", python="3.11.4", link="2.5Gbit",
         uptime="97", kernel="6.8.0", roles="batch", spot=False, tool_docker=True, cuda=1108,
         gpu_name="NVIDIA GeForce RTX 4090"),
    node("pi", 4, 8, 64, zone="eu-north", rack="c", price="0.02", python="3.11.2", link="100Mbit", uptime="99.9",
         kernel="6.6.31", arch="arm64"),
]  # fmt: skip

REQUIREMENTS = [
    ("gpu_count=0", "lp"),
    ("arch=x86_64", "glt"),
    ("os=Linux", "glpt"),
    ("zone=eu*", "gpt"),
    ("zone!=us-east and price<1", "gp"),
    ("python>=3.10", "gpt"),
    ("python==3.11", "gp"),
    ("cuda>=12.1", "t"),
    ("gpu_vram_mb>=24GB", "gt"),
    ("not spot", "gpt"),
    ("spot=false", "g"),
    ("link>1G", "gt"),
    ("roles=batch", "gt"),
    ("kernel>=6", "glp"),
    ("uptime>=99.9", "pt"),
    ("arch=arm | arch=arm64", "p"),
    ("arch=armv7", ""),
    ('zone!="EU-WEST"', "glpt"),
    ("os!=Linux", ""),
    ("lacks(arm64), !maintenance", "glpt"),
]
# Each of these finds no node, and the hint has the second text, which finds the meant nodes.
HINTED_REQUIREMENTS = [
    ("zone=EU-WEST", 'zone in ("eu-west")', "gt"),
    ("zone=eu", 'zone in ("eu-north", "eu-west")', "gpt"),
    ("gpu_name=*geforce*", 'gpu_name in ("NVIDIA GeForce RTX 4090")', "g"),
    ("cpu_count=16+", "cpu_count>=16", "gt"),
]
# Each row also has what the refusal tells the user to write, and the requirement that results.
REFUSED_REQUIREMENTS = [
    ("gpus>=2", "t", "gpu_count>=2", "gpu_count>=2"),
    ("cpus>=16", "gt", "cpu_count>=16", "cpu_count>=16"),
    ("memory>32GB", "gt", "ram_mb>32GB", "ram_mb>32GB"),
    ("gpu=true", "gt", "gpu_count", "gpu_count"),
    ("gpu_name=A100", "t", "gpu_name=*A100*", "gpu_name=*A100*"),
    ("price<$0.50", "lp", "0.50usd", "price<0.50usd"),
    ("rack=a,b", "glt", "rack in (a, b)", "rack in (a, b)"),
    ("name!=laptop", "gpt", "node.name!=laptop", "node.name!=laptop"),
    ("8<=cpu_count<=16", "gl", "cpu_count>=8, cpu_count<=16", "cpu_count>=8, cpu_count<=16"),
    ("not arm64", "glt", "arch!=arm64", "arch!=arm64"),
    ("aarch64", "p", "arch=arm64", "arch=arm64"),
    ("!laptop", "gpt", "node.name!=laptop", "node.name!=laptop"),
    ("eu-west", "gt", "zone=eu-west", "zone=eu-west"),
    ("A100", "t", 'gpu[model="a100-sxm4-80gb"]', 'gpu[model="a100-sxm4-80gb"]'),
    ('gpu_model="RTX 4090"', "g", 'gpu[model="geforce-rtx-4090"]', 'gpu[model="geforce-rtx-4090"]'),
    ("gpu_vram_gb>=40", "t", "gpu_vram_mb>=40GB", "gpu_vram_mb>=40GB"),
    ("disk_tb>=1", "gt", "disk_root_mb>=1TB", "disk_root_mb>=1TB"),
    ("gpu_mem>30000", "t", "gpu_vram_mb>30000", "gpu_vram_mb>30000"),
    ("!gpu_nvida", "lp", "!gpu_nvidia", "!gpu_nvidia"),
    ("!avx512", "glp", "!cpu_feature_avx512", "!cpu_feature_avx512"),
    ("ssd", "t", "disk_ssd_count", "disk_ssd_count"),
    ("arch=arm", "p", "arch=arm64", "arch=arm64"),
    ("arch!=x86", "p", "arch!=amd64", "arch!=amd64"),
    ("os=ubuntu", "t", "distro=ubuntu", "distro=ubuntu"),
    ("zone!=EU-WEST", "lp", 'zone!="eu-west"', 'zone!="eu-west"'),
    ("zone not in (US-East, eu-north)", "gt", '("us-east", eu-north)', 'zone not in ("us-east", eu-north)'),
    ("2 gpus", "t", "gpu_count>=2", "gpu_count>=2"),
    ("64GB ram", "gt", "ram_mb>=64GB", "ram_mb>=64GB"),
    ("docker && !gpu", "l", "tool_docker", "tool_docker && !gpu_count"),
]
DESCRIPTIONS = [
    ("encode a 4k video, needs 12 cores", "gt"),
    ("train a small CNN on one GPU", "gt"),
    ("a job that needs 100 GB RAM", "t"),
    ("compile the kernel on an x86 machine", "glt"),
    ("two GPUs with 40GB each", "t"),
    ("inference with llama 3 8b on a 4090", "g"),
    ("resize 5000 photos", "glpt"),
    ("half a terabyte of RAM", ""),
    ("needs docker and 16 GB of memory", "glt"),
    ("jupyter notebook with a GPU, 20 gigs of VRAM", "gt"),
    ("download a 200GB dataset", "glpt"),
    ("an ARM64 server for testing", "p"),
    ("simulate 64 particles for 8 hours", "glpt"),
    ("needs an H100", ""),
    ("4x A100 for pretraining", "t"),
    ("pytorch training with cuda", "gt"),
    ("ROCm benchmark", ""),
    ("build the wheel with cuda", "glpt"),
    ("pytorch training, cuda if available", "glpt"),
    ("cpu only, 32 threads", "t"),
    ("legacy binary, 200GB mem", "t"),
    ("openfoam case w/ 8 cpus + 128gb", "t"),
    ("copy to the server 200GB of photos", "glpt"),
]
# Each row also has the flags that the refusal names.
REFUSED_DESCRIPTIONS = [
    ("run pytest on the raspberry pi", "p", "--require 'node.name=pi, arch=arm64'"),
    ("anything but the trainer", "glp", "--avoid trainer"),
    ("only in eu-west", "gt", "--require zone=eu-west"),
    ("a non-spot machine", "gpt", "--require '!spot'"),
    ("needs python 3.12", "t", "--require python=3.12"),
    ("x86 only legacy binary", "glt", "--require arch=amd64"),
    ("somewhere under $1 an hour", "glp", "--require 'price<1usd/h'"),
    ("minecraft server 32G", "gt", "--memory 32GB"),
    ("comfyui flux, vram > 30", "t", "--gpu-memory 30GB"),
    ("benchmark on rack a", "gl", "--require rack=a"),
    ("at least 1 TB of disk space", "gt", "--require 'disk_root_mb>=1TB'"),
    ("nightly backup, keep it off the GPU nodes", "lp", "--require '!(gpu_count>=1)'"),
]


def initials(nodes):
    return "".join(sorted(each.name[0] for each in nodes))


def found(text):
    return initials(find_suitable_nodes(NODES, parse_requirement(text)))


def eligible(text, policy, flags=""):
    flag, value, *_ = shlex.split(flags) or ("", "")
    requirement = value if flag == "--require" else None
    demand = {flag[2:].replace("-", "_"): value} if flag in ("--cpus", "--memory", "--gpu-memory") else {}
    task = {"description": text, "demand": demand} | ({"requirement": requirement} if requirement else {})
    options = Options(avoid=(value,) if flag == "--avoid" else ())
    return initials(place(View.of(NODES), task, options=options, now=0.0, **policy).eligible)


@pytest.mark.parametrize(("text", "meant"), REQUIREMENTS)
def test_requirement_finds_the_meant_nodes(text, meant):
    assert found(text) == meant


@pytest.mark.parametrize(("text", "meant", "advice", "corrected"), REFUSED_REQUIREMENTS)
def test_refused_requirement_shows_a_spelling_that_finds_the_meant_nodes(text, meant, advice, corrected):
    with pytest.raises(CapabilityError) as refused:
        found(text)
    assert advice in str(refused.value)
    assert found(corrected) == meant


def hints(text):
    return review(parse_requirement(text), [each.capabilities for each in NODES])


@pytest.mark.parametrize(("text", "corrected", "meant"), HINTED_REQUIREMENTS)
def test_hint_for_an_empty_result_shows_a_spelling_that_finds_the_meant_nodes(text, corrected, meant):
    assert (found(text), [hint.nearest for hint in hints(text)]) == ("", [corrected])
    assert (found(corrected), hints(corrected)) == (meant, ())


@pytest.mark.parametrize("text", ["load<0.5", "free_ram>10G"])
def test_hint_for_a_key_about_free_resources_names_the_flags(text):
    assert "--cpus, --memory" in str(*hints(text))


def test_card_has_the_gigs_that_it_is_sold_with():
    card = node("card", 8, 32, 500, [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24564)])
    assert place(View.of([card]), "at least a 24 gig card", now=0.0).eligible


EITHER_POLICY = pytest.mark.parametrize("policy", [{}, {"policy": Policy.agent}], ids=["library", "agent"])


@EITHER_POLICY
@pytest.mark.parametrize(("text", "meant"), DESCRIPTIONS)
def test_description_admits_the_meant_nodes(text, meant, policy):
    assert eligible(text, policy) == meant


@EITHER_POLICY
@pytest.mark.parametrize(("text", "meant", "flags"), REFUSED_DESCRIPTIONS)
def test_refused_description_names_flags_that_admit_the_meant_nodes(text, meant, flags, policy):
    with pytest.raises(PlacementError) as refused:
        eligible(text, policy)
    assert flags in str(refused.value)
    assert eligible(text, policy, flags) == meant
