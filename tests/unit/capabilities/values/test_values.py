import enum

import pytest
from shoal.capabilities.values.errors import CapabilityError, ValueRefused, short_repr
from shoal.capabilities.values.values import (
    INT_MAX,
    INT_MIN,
    KEY_CHARACTERS,
    STR_BYTES,
    Kind,
    check_key,
    check_value,
    kind_of,
    same_type_and_value,
    typed,
)


class Colour(enum.StrEnum):
    RED = "red"


@pytest.mark.parametrize("value", [True, False, 0, 1, -1, INT_MIN, INT_MAX, "", "x", "é" * (STR_BYTES // 2)])
def test_a_legal_value_is_returned_as_it_is(value):
    assert check_value(value) is value


@pytest.mark.parametrize(
    "value",
    [
        None,
        1.0,
        b"x",
        [],
        INT_MAX + 1,
        INT_MIN - 1,
        "x" * (STR_BYTES + 1),
        "é" * (STR_BYTES // 2 + 1),
        "\ud800",
        Colour.RED,
    ],
)
def test_invalid_label_value_is_rejected_with_its_path(value):
    with pytest.raises(ValueRefused) as refused:
        check_value(value, "labels.x")
    assert refused.value.path == "labels.x"
    assert str(refused.value).startswith("labels.x: expected ")


@pytest.mark.parametrize("key", ["a", "A", "cpu_count", "feature.node/x-y.Z", "a" * KEY_CHARACTERS])
def test_check_key_returns_a_valid_key_unchanged(key):
    assert check_key(key) == key


@pytest.mark.parametrize("key", ["", "1a", "_a", "a b", "a=b", "ä", "a\n", "a" * (KEY_CHARACTERS + 1), 5, None, True])
def test_check_key_rejects_invalid_keys(key):
    with pytest.raises(CapabilityError):
        check_key(key)


def test_true_1_and_string_1_are_three_distinct_values():
    values = [True, 1, "1"]
    assert [[same_type_and_value(left, right) for left in values] for right in values] == [
        [True, False, False],
        [False, True, False],
        [False, False, True],
    ]
    assert len({typed(value) for value in values}) == 3
    assert [kind_of(value) for value in values] == [Kind.BOOL, Kind.INT, Kind.STR]


def test_short_repr_truncates_long_strings_and_lists():
    assert len(short_repr("x" * 10**6)) < 100
    assert len(short_repr(list(range(10**4)))) < 100


def test_short_repr_handles_deep_nesting_and_huge_integers():
    deep = []
    for _ in range(5000):
        deep = [deep]
    assert len(short_repr(deep)) < 100
    assert short_repr(10**5000) == "a number of 16610 bits"
    assert len(short_repr("x" * 10**6)) < 100
