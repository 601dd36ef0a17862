import pytest
from shoal.capabilities.values.errors import ValueRefused
from shoal.placement.resources.usage import GpuUsage, usage_from_plain


@pytest.mark.parametrize("wrong", [True, 1.0, [1], {}])
def test_a_gpu_row_that_equals_a_cached_valid_one_is_still_checked(wrong):
    assert usage_from_plain([1, [[0, 0, 1]]]).gpus == (GpuUsage(0, 0, 1),)
    with pytest.raises(ValueRefused) as refusal:
        usage_from_plain([1, [[0, 0, 1], [0, 0, wrong]]], "usage")
    assert refusal.value.path == "usage.gpus[1].claimed_milli"
