"""Respelled requests take the cards whose memory, rounded up to whole GiB, has the typed size."""

import math

import pytest
from shoal.agent.protocol.earlier_sizes import SOLD_SIZES_FIELD, arguments_as_meant, with_earlier_sizes
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement

CARDS_MB = (15360, 16384, 23034, 24564, 46068, 48128, 48129, 49140, 81559, 143771, 283_000)
SIZES = (2, 16, 23, 24, 45, 46, 48, 80, 141, 288)
AT_LEAST = (
    "gpu_vram_mb>={}G",
    "(zone=\"a[\" | gpu_vram_mb >= '{} g'), !zone=o'neil",
    "not gpu_vram_mb<{}G",
    "gpu_vram_mb={}G..999GiB",
    "gpu_vram_mb {}G..999G",
    "gpu[vendor=nvidia, vram_mb>={}G]*1",
    "gpu[vram_mb>=1GiB] and gpu_vram_mb>={}G",
)


def node_with(card_mb):
    group = DeviceGroup(kind="gpu", count=1, vendor="nvidia", vram_mb=card_mb)
    return NodeCapabilities(labels={"gpu_vram_mb": card_mb, "zone": "b"}, devices=[group])


@pytest.mark.parametrize("pattern", AT_LEAST)
def test_bound_takes_the_cards_that_round_up_to_its_size(pattern):
    for size in SIZES:
        request = with_earlier_sizes({"requirement": pattern.format(size)})
        requirement = parse_requirement(request["requirement"])
        taken = [card for card in CARDS_MB if requirement.satisfied_by(node_with(card))]
        assert taken == [card for card in CARDS_MB if math.ceil(card / 1024) >= size], request
        assert with_earlier_sizes(request) == request


@pytest.mark.parametrize(
    "requirement",
    [
        "gpu_vram_mb>=48GiB, gpu_vram_mb>=48GB, gpu_vram_mb>=48.0G, gpu_vram_mb<=48G, gpu_vram_mb>48G, gpu_vram_mb=48G",
        "gpu_vram_total_mb>=48G, ram_mb>=48G, my.gpu_vram_mb>=48G",
        "vram_mb>=48G, gpu[vendor=amd], memory_mb>=48G",
        "note=\"gpu_vram_mb>=48G\", hint='gpu_vram_mb>=48G'",
    ],
)
def test_other_terms_keep_their_text(requirement):
    assert with_earlier_sizes({"requirement": requirement}) == {"requirement": requirement}


@pytest.mark.parametrize(
    ("typed", "stored"), [("48G", "48.0G"), (" 24 g", "24.0G"), ("48GiB", "48GiB"), ("48.0G", "48.0G"), (4096, 4096)]
)
def test_gpu_memory_becomes_the_size_that_tables_print(typed, stored):
    assert with_earlier_sizes({"gpu_memory": typed, "memory": "48G"}) == {"gpu_memory": stored, "memory": "48G"}


@pytest.mark.parametrize(
    ("features", "marks", "meant"),
    [
        (["submit"], {}, "48.0G"),
        (["submit"], {SOLD_SIZES_FIELD: True}, "48G"),
        (["publish"], {}, "48G"),
        ("submit", {}, "48G"),
        ([{}], {}, "48G"),
    ],
)
def test_agent_respells_only_unmarked_requests_for_jobs(features, marks, meant):
    message = {"args": {"gpu_memory": "48G", "features": features}, **marks}
    assert arguments_as_meant(message)["gpu_memory"] == meant


def test_requirement_of_a_task_is_respelled_too():
    assert with_earlier_sizes({"task": {"requirement": "gpu_vram_mb>=2G"}}) == {
        "task": {"requirement": "gpu_vram_mb>=1025"}
    }
