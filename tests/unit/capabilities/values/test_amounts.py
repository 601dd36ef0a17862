"""Labels as people write them, and the requirements that must match them."""

import pytest
from shoal.capabilities import NodeCapabilities, ValueRefused, parse_requirement
from shoal.capabilities.values.amounts import coerce_label_value, parse_size_mb, parse_thousandths


@pytest.mark.parametrize(
    ("key", "written", "value"),
    [
        ("ram_mb", "64GiB", 65536),
        ("ram_mb", "64G", 65536),
        ("ram_mb", "4096", 4096),
        ("ram_mb", 4096, 4096),
        ("scratch_mb", "2GiB", 2048),
        ("cuda", "12.4", 1204),
        ("cuda", 12, 1200),
        ("cuda", 1204, 1204),
    ],
)
def test_label_set_with_a_unit_matches_a_requirement_with_the_same_text(key, written, value):
    """`shoal labels set ram_mb=64GiB` once stored a text, so the node satisfied no requirement for memory."""
    assert coerce_label_value(key, written, key) == value
    node = NodeCapabilities({key: coerce_label_value(key, written, key)})
    assert node.satisfies(parse_requirement(f"{key}={written}, {key}>={written}, {key}<={written}"))


@pytest.mark.parametrize("value", ["64GiB", "12.4", "007", True, ""])
@pytest.mark.parametrize("key", ["rack", "hostname", "tool_cache_mb", "accelerator_memory_mb", "cpu_feature_mb"])
def test_labels_without_a_numeric_form_are_not_coerced(key, value):
    assert coerce_label_value(key, value, key) is value


@pytest.mark.parametrize("value", ["none", "7", "10.0.0.1", "", True])
def test_custom_size_label_keeps_values_that_do_not_look_like_sizes(value):
    assert coerce_label_value("scratch_mb", value, "scratch_mb") is value


@pytest.mark.parametrize(
    ("key", "value", "hint"),
    [
        ("ram_mb", "4K", "did you mean 4MiB or 4GiB?"),
        ("scratch_mb", "4K", "did you mean 4MiB or 4GiB?"),
        ("scratch_mb", "4gig", "did you mean GB"),
        ("ram_mb", "plenty", ""),
        ("cuda", "12.4.1", "write cuda>=12.4"),
    ],
)
def test_invalid_value_of_a_numeric_label_is_rejected_with_a_hint(key, value, hint):
    with pytest.raises(ValueRefused) as refused:
        coerce_label_value(key, value, "labels." + key)
    assert (refused.value.path, refused.value.got) == ("labels." + key, value)
    assert hint in refused.value.hint


@pytest.mark.parametrize(
    ("key", "given", "value"),
    [
        ("gpu_nvidia", "False", False), ("gpu_nvidia", "no", False), ("container", "docker", "docker"),
        ("distro_version", 12, "12"), ("gpu_count", "2", 2), ("ram_mb", "1,5 gib", 1536), ("cuda", "12,4", 1204),
        ("scratch_mb", "2 GiB", 2048), ("scratch_mb", "2 disks", "2 disks"), ("country", "no", "no"),
        ("rack", "7", "7"),
    ],
)  # fmt: skip
def test_value_of_a_well_known_label_is_coerced_to_the_labels_type(key, given, value):
    stored = coerce_label_value(key, given, key)
    assert (type(stored), stored) == (type(value), value)


@pytest.mark.parametrize(
    ("given", "milli"),
    [(2, 2000), (0.07, 70), (1 / 3, 333), ("0,5", 500), ("0,125", 125), (" 500m ", 500), (".25", 250), (0, 0)],
)
def test_parse_thousandths_converts_numbers_and_text_to_integer_thousandths(given, milli):
    assert parse_thousandths(given) == milli


def test_parse_thousandths_rounds_down_but_tolerates_floating_point_error():
    assert all(1000 - n < n * parse_thousandths(1 / n) <= 1000 for n in range(1, 1001))
    assert [parse_thousandths(sum_) for sum_ in (1 - 0.9, 0.1 + 0.2, sum([0.1] * 10), sum([0.1] * 20))] == [
        100,
        300,
        1000,
        2000,
    ]


@pytest.mark.parametrize(
    "given", [True, None, -1, -0.5, float("nan"), float("inf"), 1e300, 10**30, "", "2G", "1,500", "0.5m", "1..2", 1e-4]
)
def test_parse_thousandths_rejects_invalid_amounts(given):
    with pytest.raises(ValueRefused, match="cpus: expected"):
        parse_thousandths(given, "cpus")


@pytest.mark.parametrize(
    ("given", "mb"), [(512, 512), ("8g", 8192), ("8 GiB", 8192), ("24gb", 22888), ("1,5Gi", 1536), ("1,048,576", 2**20)]
)
def test_parse_size_mb_accepts_units_and_comma_separators(given, mb):
    assert parse_size_mb(given) == mb
