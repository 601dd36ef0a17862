"""The builder takes computed numbers, and a GPU's size such as `24G` means the size that the card is sold as."""

import pickle

import pytest
from shoal.capabilities import CapabilityError, DeviceGroup, NodeCapabilities, PlacementRequirement, parse_requirement
from shoal.capabilities.requirement.advertised_sizes import advertised_size
from shoal.capabilities.requirement.digest import digest_text

NEW = PlacementRequirement()


@pytest.mark.parametrize(
    ("built", "text"),
    [
        (NEW.min_int("ram_mb", 1.5 * 65536), "ram_mb>=98304"),
        (NEW.max_int("ram_mb", "4GiB"), "ram_mb<=4096"),
        (NEW.min_int("gpu_vram_mb", "24G"), "gpu_vram_mb>=24G"),
        (NEW.min_number("cpu_count", 32), "cpu_count>=32"),
        (NEW.min_number("cpu_count", 2.5), "cpu_count>=3"),
        (NEW.above_number("cpu_count", 2.5), "cpu_count>=3"),
        (NEW.max_number("cpu_count", 2.5), "cpu_count<=2"),
        (NEW.below_number("cpu_count", 2.5), "cpu_count<=2"),
        (NEW.below_number("cpu_count", 2), "cpu_count<=1"),
        (NEW.not_equals_number("gpu_count", 2.0), "gpu_count!=2"),
        (NEW.min_number("gpu_compute_capability", 8.6), "gpu_compute_capability>=8.6"),
        (NEW.equals_number("cuda", 12), "cuda=12.0"),
        (NEW.min_number("nvidia_driver", 550), "nvidia_driver>=550"),
    ],
    ids=str,
)
def test_built_number_means_what_the_text_means(built, text):
    assert built == parse_requirement(text)


@pytest.mark.parametrize(
    ("build", "advice"),
    [
        (lambda: NEW.min_int("price", 0.5), "use min_number"),
        (lambda: NEW.max_int("ram_mb", float("inf")), "a whole number"),
        (lambda: NEW.min_int("ram_mb", True), "an Int"),
        (lambda: NEW.min_int("cpu_count", "4GiB"), "an Int"),
        (lambda: NEW.min_number("gpu_compute_capability", 86), "such as 8.6"),
        (lambda: NEW.min_number("kernel", 6.10), "min_version"),
        (lambda: NEW.equals_number("cpu_count", 2.5), "a whole number"),
        (lambda: NEW.one_of("zone", "dc"), r"write \['dc'\]"),
    ],
)
def test_number_without_one_meaning_is_refused(build, advice):
    with pytest.raises(CapabilityError, match=advice):
        build()


REPORTED_MB_BY_SOLD_SIZE = {
    2: [1998], 11: [10989, 11264], 12: [11441], 16: [14912, 15360, 16376], 20: [19190, 20475], 22: [22528],
    24: [22593, 23034, 24564, 24576], 32: [30712, 32480], 40: [40960], 48: [45459, 46068, 49140], 80: [81080],
    96: [97887], 141: [143157, 143771], 180: [183359], 288: [284208],
}  # fmt: skip


@pytest.mark.parametrize(
    ("size_mb", "sold_as"), [(mb, sold) for sold, sizes in REPORTED_MB_BY_SOLD_SIZE.items() for mb in sizes]
)
def test_advertised_size_takes_the_card_that_is_sold_as_it(size_mb, sold_as):
    card = NodeCapabilities({"gpu_vram_mb": size_mb}, [DeviceGroup(kind="gpu", vram_mb=size_mb)])
    for form in "gpu_vram_mb>={}G", "gpu[vram_mb >= {} g]", "not gpu_vram_mb<{}G", "gpu_vram_mb {}G..999G":
        holds = [card.satisfies(parse_requirement(form.format(size))) for size in (sold_as, sold_as + 1)]
        assert holds == [True, False], form


def test_bound_holds_exactly_for_the_cards_that_are_sold_as_at_least_its_size():
    for size in range(2, 300):
        (term,) = parse_requirement(f"gpu_vram_mb>={size}G").constraints
        assert advertised_size(term.bound - 1) < size <= advertised_size(term.bound)


def test_sum_of_cards_is_not_rounded_to_the_size_of_one():
    assert not NodeCapabilities({"gpu_vram_total_mb": 3 * 10240}).satisfies(parse_requirement("gpu_vram_total_mb>=32G"))


def test_other_units_and_other_labels_stay_exact():
    assert str(parse_requirement("gpu_vram_mb>=24GiB, ram_mb>=24G")) == "gpu_vram_mb>=24576, ram_mb>=24576"


def test_advertised_size_is_sent_as_a_plain_bound_and_keeps_its_digest():
    parsed = parse_requirement("gpu_vram_mb>=24G, (gpu[vram_mb<48G] | not gpu_memory_mb>=141G)")
    assert str(parsed) == "gpu_vram_mb>=22529, (gpu[vram_mb<=45056] | not gpu_memory_mb>=142337)"
    assert {parsed, parse_requirement(str(parsed)), PlacementRequirement.from_wire(parsed.to_wire())} == {parsed}
    for each in parsed, pickle.loads(pickle.dumps(parsed)):
        assert digest_text(each.constraints) == "gpu_vram_mb>=24576, (gpu[vram_mb<=49151] | not gpu_memory_mb>=143872)"
