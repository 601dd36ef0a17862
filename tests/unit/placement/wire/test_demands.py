"""The amounts of a demand, as people type them."""

import pytest
from shoal.capabilities.values.errors import ValueRefused
from shoal.placement.wire.demands import DEMAND_ARGUMENT_CHECKS


def read(name, value):
    return DEMAND_ARGUMENT_CHECKS[name](value, name)


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("0,1", "write 2; for a share of one GPU, write 0.1; for exactly these GPUs: shoal claim --gpu 0 --gpu 1"),
        ("0, 1, 2", "write 3; for exactly these GPUs: shoal claim --gpu 0 --gpu 1 --gpu 2"),
        ("1,0", "write 2; for exactly these GPUs: shoal claim --gpu 1 --gpu 0"),
        ("0,", "a share such as 0.5"),
    ],
)
def test_a_gpu_count_with_a_comma_is_refused_with_a_hint_for_each_possible_meaning(typed, advice):
    with pytest.raises(ValueRefused) as refused:
        read("gpus", typed)
    assert advice in refused.value.hint


@pytest.mark.parametrize("name", ["memory", "gpu_memory"])
def test_a_small_memory_amount_without_a_unit_is_refused_as_ambiguous(name):
    for bare in (20, 80.0, 1.5, "80", " 128 ", 255):
        with pytest.raises(ValueRefused, match="GiB or"):
            read(name, bare)
    assert [read(name, value) for value in (0, "20MiB", "20M", 1024, "8192")] == [0, 20, 20, 1024, 8192]


@pytest.mark.parametrize(
    ("typed", "card"),
    [("24G", 24_564), ("24g", 24_564), ("24 G", 24_564), ("24.0G", 24_564), ("79.6G", 81_559), ("140G", 143_771)],
)
def test_a_rounded_gpu_memory_size_such_as_24g_parses_to_at_most_the_gpus_real_size(typed, card):
    assert card * 0.99 < read("gpu_memory", typed) <= card


def test_gib_amounts_small_gpu_amounts_and_main_memory_are_parsed_exactly():
    assert (read("gpu_memory", "24GiB"), read("gpu_memory", "1G"), read("memory", "24G")) == (24_576, 1024, 24_576)
