"""The bounds of lists, maps, texts and bytes."""

import pytest
from shoal.capabilities.values.checks import bytes_of, flag, list_of, map_of, text, whole_number
from shoal.capabilities.values.errors import ValueRefused


@pytest.mark.parametrize(
    ("check", "enough", "bound"),
    [
        (list_of(flag, max_items=None, min_items=1), (True,), "minItems"),
        (map_of(text(), flag, max_items=None, min_items=1), {"a": True}, "minProperties"),
    ],
)
def test_min_items_is_enforced_when_there_is_no_max_items(check, enough, bound):
    assert check(enough, "value") == enough
    with pytest.raises(ValueRefused, match="1 or more"):
        check(type(enough)(), "value")
    assert check.schema[bound] == 1


@pytest.mark.parametrize(("check", "value"), [(text(4), "äöü"), (bytes_of(4), b"123456")])
def test_error_for_oversized_text_or_bytes_reports_the_size_in_bytes(check, value):
    with pytest.raises(ValueRefused, match=r"4 bytes.*, got 6$"):
        check(value, "value")


def test_whole_number_accepts_a_float_without_a_fraction():
    assert [repr(whole_number(1, 99)(value)) for value in (60, 60.0)] == ["60", "60"]


@pytest.mark.parametrize("value", [1.5, 0.0, 1e300, float("inf"), float("nan"), True, "60"])
def test_whole_number_rejects_fractions_non_numbers_and_out_of_range_values(value):
    with pytest.raises(ValueRefused, match="a whole number from 1 to 99"):
        whole_number(1, 99)(value)
