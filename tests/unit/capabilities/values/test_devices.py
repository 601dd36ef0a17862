import attrs
import pytest
from shoal.capabilities.language.parser import parse_requirement
from shoal.capabilities.record.record import NodeCapabilities
from shoal.capabilities.requirement.device_matching import groups_satisfy_terms
from shoal.capabilities.values.devices import DeviceGroup, group_devices
from shoal.capabilities.values.errors import ValueRefused

T4 = DeviceGroup(kind="gpu", vendor="nvidia", model="t4", vram_mb=15360, compute=705)
A100 = DeviceGroup(kind="gpu", vendor="nvidia", model="a100-sxm4-80gb", vram_mb=81920, compute=800)
MIXED = NodeCapabilities(devices=[T4, A100, A100])


def matches(text, record=MIXED):
    return record.satisfies(parse_requirement(text))


def numa_box(*counts):
    return NodeCapabilities(devices=[attrs.evolve(A100, count=count, numa=node) for node, count in enumerate(counts)])


@pytest.mark.parametrize(
    "fields",
    [
        {"kind": "GPU"}, {"kind": ""}, {"kind": 5}, {"kind": "gpu", "count": 0}, {"kind": "gpu", "count": True},
        {"kind": "gpu", "vram_mb": -1}, {"kind": "gpu", "vram_mb": 1.5}, {"kind": "gpu", "mig": 1},
        {"kind": "gpu", "vendor": 7}, {"kind": "gpu", "model": "x" * 257}, {"kind": "gpu", "numa": "0"},
        {"kind": "gpu", "count": 65536},
    ],
)  # fmt: skip
def test_device_group_rejects_invalid_field_values(fields):
    with pytest.raises(ValueRefused):
        DeviceGroup(**fields)


def test_group_devices_merges_equal_devices_regardless_of_input_order():
    unknown = DeviceGroup(kind="gpu")
    npu = DeviceGroup(kind="npu")
    groups = group_devices([A100, npu, T4, unknown, A100])
    assert groups == group_devices([unknown, T4, attrs.evolve(A100, count=2), npu])
    assert [group.count for group in groups] == [1, 2, 1, 1]
    assert groups[0] == unknown


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gpu[vram_mb>=24GB]*2", True),
        ("gpu[vram_mb>=24GB]*3", False),
        ("gpu[vram_mb>=80GB], gpu[vram_mb>=16GiB]*2", False),
        ("gpu[vram_mb>=80GB], gpu[vram_mb>=15GiB]*2", True),
        ("gpu[vram_mb>=80GB]*2, gpu[vram_mb>=15GiB]", True),
        ("gpu[vram_mb>=80GB]*2, gpu[vram_mb>=15GiB]*2", False),
        ("gpu[vram_mb>=15GiB]*2, gpu[vram_mb>=80GB]", True),
        ("gpu[]*3", True),
        ("gpu[]*4", False),
        ("gpu[], gpu[], gpu[]", True),
        ("gpu[], gpu[], gpu[], gpu[]", False),
        ("npu[]", False),
        ("gpu[model=t4], gpu[compute>=8.0]*2", True),
        ("gpu[compute>=8.0]*3", False),
        ("gpu[(model=t4 | model=a100-sxm4-80gb)]*3", True),
        ("gpu[has(numa)]", False),
        ("gpu[lacks(numa), !mig]*3", True),
        ("gpu[same(model)]*2", True),
        ("gpu[same(model)]*3", False),
        ("gpu[same(vendor)]*3", True),
        ("gpu[same(numa)]", False),
    ],
)
def test_one_device_cannot_satisfy_two_requirement_terms(text, expected):
    requirement = parse_requirement(text)
    assert MIXED.satisfies(requirement) is expected
    assert (requirement.check(MIXED) == ()) is expected


def test_gpu_with_15_gib_satisfies_16_gb_but_not_16_gib():
    # The card has 15 GiB, which is slightly more than 16 * 10^9 bytes.
    assert matches("gpu[vram_mb>=16GB]*3")
    assert not matches("gpu[vram_mb>=16GiB]*3")


def test_vram_terms_match_only_if_enough_distinct_gpus_are_large_enough():
    assert matches("gpu[vram_mb>=24GB]*2")
    assert not matches("gpu[vram_mb>=24GB]*3")
    assert matches("gpu[vram_mb>=80GB], gpu[vram_mb>=16GB]*2")
    assert not matches("gpu[vram_mb>=80GB]*2, gpu[vram_mb>=16GB]*2")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gpu[same(numa)]*4", True),
        ("gpu[same(numa)]*5", False),
        ("gpu[same(numa)]*4, gpu[same(numa)]*4", True),
        ("gpu[same(numa)]*4, gpu[same(numa)]*3, gpu[]", True),
        ("gpu[same(numa)]*3, gpu[same(numa)]*3, gpu[]*2", True),
        ("gpu[same(numa)]*3, gpu[same(numa)]*3, gpu[same(numa)]*2", False),
        ("gpu[]*5, gpu[same(numa)]*3", True),
        ("gpu[]*5, gpu[same(numa)]*4", False),
    ],
)
def test_same_numa_term_needs_all_its_gpus_on_one_numa_node(text, expected):
    assert matches(text, numa_box(4, 4)) is expected


def test_matching_picks_the_alternative_that_leaves_devices_for_the_other_terms():
    # With the first alternative, no A100 would remain for the last term.
    assert matches("(gpu[vram_mb>=80GB]*2 | gpu[model=t4]), gpu[vram_mb>=80GB]*2")
    assert not matches("(gpu[vram_mb>=80GB]*2 | gpu[model=t4]*2), gpu[vram_mb>=80GB]*2")
    # An alternative may need no device.
    assert matches("(gpu[]*3 | lacks(rack)), gpu[]*3")
    # Nested alternatives are tried too.
    assert matches("((gpu[]*9 | gpu[model=t4]) | npu[]), gpu[vram_mb>=80GB]*2")
    assert not matches("((gpu[]*9 | gpu[model=t4]), has(rack) | npu[]), gpu[]")


def failing(text, record=MIXED):
    return [
        (one.term, one.key, one.wanted, one.actual, one.kind.value) for one in parse_requirement(text).check(record)
    ]


def test_failing_device_term_reports_the_wanted_and_the_available_count():
    assert failing("gpu[vram_mb>=24GB]*3") == [(0, "gpu", 3, 2, "device_count")]
    assert failing("gpu[model=h100]*2") == [(0, "gpu", 2, 0, "device_count")]
    assert failing("npu[]*2") == [(0, "npu", 2, None, "missing")]
    # Each of the two terms alone could be satisfied. The second one reports what the first one leaves.
    assert failing("gpu[vram_mb>=80GB]*2, has(rack), gpu[]*2") == [
        (1, "rack", None, None, "missing"),
        (2, "gpu", 2, 1, "device_count"),
    ]
    assert failing("gpu[same(numa)]*5", numa_box(3, 4)) == [(0, "gpu", 5, 4, "device_count")]
    assert failing("gpu[]*65535") == [(0, "gpu", 65535, 3, "device_count")]


def test_failing_alternatives_report_the_failing_terms_of_each_branch():
    found = parse_requirement("gpu[]*2, (gpu[]*2 | npu[] | region=us)").check(MIXED)
    assert [one.kind.value for one in found] == ["alternatives"]
    inside = found[0].alternatives
    assert [[(one.kind.value, one.actual) for one in terms] for terms in inside] == [
        [("device_count", 1)],
        [("missing", None)],
        [("missing", None)],
    ]


def test_hard_device_matching_problem_terminates_without_a_false_match():
    # Every class of devices satisfies every term, but only one at a time. The fields differ, so no symmetry helps.
    fields = ["numa", "model", "vram_mb", "compute"] * 2
    text = ", ".join(f"gpu[same({field})]*3" for field in fields)
    box = [
        DeviceGroup(kind="gpu", model=f"m{number}", vram_mb=number, compute=number, numa=number, count=5)
        for number in range(7)
    ]
    demands = parse_requirement(text).constraints
    assert not groups_satisfy_terms(demands, box)
    assert groups_satisfy_terms(demands, [*box, attrs.evolve(box[0], model="m8", vram_mb=8, compute=8, numa=8)])
