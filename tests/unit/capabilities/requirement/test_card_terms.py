"""What a requirement says about GPUs, and how a condition on the cards is added to it."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, PlacementRequirement, parse_requirement
from shoal.capabilities.record.node_gpus import best_gpu_class
from shoal.capabilities.requirement import gpu_constraints
from shoal.capabilities.requirement.terms import IsFalse
from shoal.capabilities.values.speeds import NodeGpu


@pytest.mark.parametrize(
    ("text", "narrowed"),
    [
        ("a", "a, gpu[!mig]"),
        ("gpu", "gpu, gpu[!mig]"),
        ("npu[]", "npu[], gpu[!mig]"),
        ("gpu[]*2, npu[], gpu[unified], a, (b | c)", "gpu[!mig]*2, npu[], gpu[unified, !mig], a, (b | c)"),
        ("(gpu[]*2 | a)", "(gpu[!mig]*2 | a, gpu[!mig])"),
    ],
)
def test_with_gpu_condition_adds_the_condition_to_every_gpu_term(text, narrowed):
    assert gpu_constraints.with_gpu_condition(parse_requirement(text), IsFalse("mig")) == parse_requirement(narrowed)


@pytest.mark.parametrize(
    ("text", "computes", "result"),
    [
        pytest.param("a", [601, 705], "a, gpu[not compute<=7.4]", id="one card is new enough"),
        pytest.param("a", [601, None], "a, gpu[not compute<=7.4]", id="one is of another vendor"),
        pytest.param("a", [None], "a", id="all are of another vendor"),
        pytest.param("a", [601, 704], None, id="all are too old"),
        pytest.param("gpu[model=p40]", [601], "gpu[model=p40]", id="the user chose a model"),
        pytest.param("(a | gpu_name=*P40)", [601], "(a | gpu_name=*P40)", id="the user chose a name"),
    ],
)
def test_minimum_compute_capability_excludes_old_gpus_unless_the_user_chose_a_model(text, computes, result):
    groups = [DeviceGroup(kind="gpu", compute=compute) for compute in computes]
    assert gpu_constraints.with_min_compute(parse_requirement(text), groups, 705) == (
        result and parse_requirement(result)
    )


def test_gpus_too_old_message_names_the_required_compute_capability():
    assert gpu_constraints.gpus_too_old_message("vLLM", 705).startswith("vLLM needs compute capability 7.5,")


@pytest.mark.parametrize(
    ("text", "is_gpu_requirement", "needs_gpu"),
    [
        ("gpu[]", True, True),
        ("gpu_nvidia", True, True),
        ("gpu_count>=1", True, True),
        ("(gpu[] | a, gpu_nvidia)", True, True),
        ("(gpu[] | a)", True, False),
        ("!gpu_nvidia", True, False),
        ("gpu_count=0", True, False),
        ("gpu_amd_count=0", True, False),
        ("gpu_intel_count=0", True, False),
        ("cuda>=12.0", False, True),
        ("gpu[not compute<=7.4]", False, True),  # shoal adds this one to a job of vLLM
        ("npu[]", False, False),
        ("arch=arm64", False, False),
        ("gpu_room=b12", False, False),
    ],
)
def test_requirement_that_mentions_gpus_does_not_always_need_a_gpu(text, is_gpu_requirement, needs_gpu):
    requirement = parse_requirement(text)
    assert gpu_constraints.has_gpu_requirement(requirement) is is_gpu_requirement
    assert gpu_constraints.needs_gpu(*requirement.constraints) is needs_gpu


@pytest.mark.parametrize(
    ("device", "labels", "expected"),
    [
        ({"kind": "npu"}, {}, None),
        ({"vendor": "nvidia"}, {}, NodeGpu.FAST),
        ({"vendor": "intel", "unified": True}, {}, NodeGpu.GRAPHICS),
        ({"vendor": "amd", "unified": True}, {"gpu_compute_units": 23}, NodeGpu.SMALL_APU),
        ({"vendor": "amd", "unified": True}, {"gpu_compute_units": 24}, NodeGpu.FAST),
    ],
)
def test_fast_gpu_requirement_matches_exactly_the_nodes_classified_as_fast(device, labels, expected):
    node = NodeCapabilities(labels, [DeviceGroup(**{"kind": "gpu", **device})])
    assert best_gpu_class(node) is expected
    assert node.satisfies(gpu_constraints.with_fast_gpu(PlacementRequirement())) is (expected is NodeGpu.FAST)


@pytest.mark.parametrize(
    ("text", "chooses"), [("node.name=a*", True), ("gpu_nvidia", True), ("node.name!=a", False), ("rack=a", False)]
)
def test_only_node_name_matches_and_gpu_terms_count_as_selecting_hardware(text, chooses):
    assert gpu_constraints.selects_nodes_or_gpus(parse_requirement(text)) is chooses
