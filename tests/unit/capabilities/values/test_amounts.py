"""Labels as people write them, and the requirements that must match them."""

import pytest
from shoal.capabilities import NodeCapabilities, ValueRefused, parse_requirement
from shoal.capabilities.values.amounts import label_value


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
def test_a_label_is_found_by_the_text_that_set_it(key, written, value):
    """`shoal labels set ram_mb=64GiB` once stored a text, so the node satisfied no requirement for memory."""
    assert label_value(key, written, key) == value
    node = NodeCapabilities({key: label_value(key, written, key)})
    assert node.satisfies(parse_requirement(f"{key}={written}, {key}>={written}, {key}<={written}"))


@pytest.mark.parametrize("value", ["64GiB", "12.4", "007", "7", True, 7, ""])
@pytest.mark.parametrize("key", ["rack", "hostname", "tool_cache_mb", "accelerator_memory_mb", "cpu_feature_mb"])
def test_other_labels_stay_as_they_are(key, value):
    assert label_value(key, value, key) is value


@pytest.mark.parametrize("value", ["none", "7", "10.0.0.1", "", True])
def test_a_label_of_ones_own_may_hold_any_text_but_a_wrong_amount(value):
    assert label_value("scratch_mb", value, "scratch_mb") is value


@pytest.mark.parametrize(
    ("key", "value", "hint"),
    [
        ("ram_mb", "4K", "did you mean 4MiB or 4GiB?"),
        ("scratch_mb", "4K", "did you mean 4MiB or 4GiB?"),
        ("scratch_mb", "4g", "did you mean GB"),
        ("ram_mb", "plenty", ""),
        ("cuda", "12.4.1", "write cuda>=12.4"),
    ],
)
def test_a_text_that_is_no_number_of_its_label_is_refused(key, value, hint):
    with pytest.raises(ValueRefused) as refused:
        label_value(key, value, "labels." + key)
    assert (refused.value.path, refused.value.got) == ("labels." + key, value)
    assert hint in refused.value.hint
