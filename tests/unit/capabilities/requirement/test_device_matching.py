"""No device serves two terms, and a term that fails says how many devices were left for it."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.capabilities.requirement import device_matching

NODE = NodeCapabilities(
    {"fast": True},
    [
        DeviceGroup(kind="gpu", model="a100", vram_mb=80_000, count=2),
        DeviceGroup(kind="gpu", model="l4", vram_mb=24_000, count=4),
        DeviceGroup(kind="gpu", count=1),
        DeviceGroup(kind="npu", count=1),
    ],
)


def failures(terms):
    return [(each.term, each.kind.value, each.actual) for each in terms]


@pytest.mark.parametrize(
    "text",
    [
        "gpu[]*7, npu[]",
        "gpu[]*5, gpu[model=a100]*2",
        "gpu[same(model)]*4",
        "gpu[same(model)], gpu[model=a100, same(model)]*2",
        "gpu[same(model)]*2, gpu[model=l4]*4",
        "gpu[same(model)]*3, gpu[same(vram_mb)]*2",
        "gpu[same(model)]*2, gpu[same(model)]*2, gpu[same(model)]*2",
        "gpu[]*7, (gpu[] | fast)",
        "(gpu[] | npu[], fast), (gpu[]*7 | slow)",
    ],
)
def test_device_terms_are_satisfied_if_any_assignment_of_devices_fits(text):
    requirement = parse_requirement(text)
    assert (NODE.satisfies(requirement), requirement.check(NODE)) == (True, ())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("tpu[]", [(0, "missing", None)]),
        ("gpu[]*8", [(0, "device_count", 7)]),
        ("gpu[]*64", [(0, "device_count", 7)]),
        ("gpu[model=h100]*4", [(0, "device_count", 0)]),
        ("gpu[]*6, gpu[]*2", [(1, "device_count", 1)]),
        ("gpu[model=a100]*3, npu[], slow", [(0, "device_count", 2), (2, "missing", None)]),
        ("gpu[], slow", [(1, "missing", None)]),
        ("gpu[same(model)]*5", [(0, "device_count", 4)]),
        ("gpu[same(model)]*3, gpu[same(model)]*3", [(1, "device_count", 2)]),
        ("npu[same(model)]", [(0, "device_count", 0)]),
        ("(gpu[], slow | tpu[])", [(0, "alternatives", None)]),
        ("(gpu[] | fast), (tpu[] | slow)", [(1, "alternatives", None)]),
        ("(gpu[]*4 | slow), (gpu[]*4 | slow)", [(1, "alternatives", None)]),
    ],
)
def test_device_term_fails_if_earlier_terms_leave_too_few_devices(text, expected):
    requirement = parse_requirement(text)
    assert (NODE.satisfies(requirement), failures(requirement.check(NODE))) == (False, expected)


def test_failed_alternative_reports_the_device_count_left_by_earlier_terms():
    (choice,) = parse_requirement("gpu[]*5, (gpu[]*3 | slow)").check(NODE)
    assert list(map(failures, choice.alternatives)) == [[(0, "device_count", 2)], [(0, "missing", None)]]


@pytest.mark.parametrize(("limit", "fits"), [(3, True), (2, False)])
def test_device_matching_reports_no_match_when_it_exceeds_the_step_limit(monkeypatch, limit, fits):
    monkeypatch.setattr(device_matching, "MAX_TESTS", limit)
    assert NODE.satisfies(parse_requirement("gpu[same(model)]*4")) is fits  # tries all GPUs, the A100s, the L4s


def test_labels_alone_never_satisfy_a_device_term():
    (choice,) = parse_requirement("(gpu[] | slow)").constraints
    assert choice.fault({"gpu": True}) == "alternatives"
