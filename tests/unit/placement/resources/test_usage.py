import pytest
from shoal.capabilities.values.errors import ValueRefused
from shoal.placement.resources.usage import GpuUsage, usage_from_plain


@pytest.mark.parametrize("wrong", [True, 1.0, [1], {}])
def test_gpu_usage_parser_rejects_a_wrong_type_even_if_an_equal_valid_value_is_cached(wrong):
    assert usage_from_plain([1, [[0, 0, 1]]]).gpus == (GpuUsage(0, 0, 1),)
    with pytest.raises(ValueRefused) as refusal:
        usage_from_plain([1, [[0, 0, 1], [0, 0, wrong]]], "usage")
    assert refusal.value.path == "usage.gpus[1].claimed_milli"
