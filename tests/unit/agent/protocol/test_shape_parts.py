import pytest
from shoal.agent.protocol.shape_parts import (
    COUNT,
    DEPTH,
    FLAG,
    INT,
    NOTHING,
    NUMBER,
    PLAIN,
    SCALAR,
    TEXT,
    Fields,
    by_name,
    many,
    mismatch,
    nullable,
)
from shoal.capabilities.values.checks import any_of, one_of
from shoal.capabilities.values.errors import ValueRefused

NESTED = Fields({"nodes": many(Fields({"name": TEXT}, {"labels": by_name(SCALAR)}))})


def nested(levels):
    value = []
    for _ in range(levels):
        value = [value]
    return value


@pytest.mark.parametrize(
    ("shape", "fits", "others"),
    [
        (TEXT, ["", "x"], [5, b"x", None]),
        (INT, [0, -(2**63)], [True, 1.0, "1"]),
        (COUNT, [0], [-1, True]),
        (FLAG, [True], [1, None]),
        (NUMBER, [1, 1.5], [True, float("nan"), float("inf"), 1e308, "1"]),
        (SCALAR, ["x", 1, False], [1.5, None, []]),
        (nullable(INT), [None, 1], ["x"]),
        (any_of(TEXT, NOTHING), [None, "x"], [1]),
        (many(INT), [[], [1, 2]], [{}, "ab", [1, "x"], None]),
        (by_name(INT), [{}, {"a": 1}], [[], {"a": "x"}, {b"a": 1}]),
        (one_of("run", "failure"), ["run"], ["runs", 5, []]),
        (many(INT).where(len, "some"), [[1]], [[], ["x"]]),
        (
            NESTED,
            [{"nodes": []}, {"nodes": [{"name": "n", "labels": {"a": 1}, "new": [None]}], "more": {"x": 1.5}}],
            [{}, 5],
        ),
        (
            PLAIN,
            [None, {"a": [1, "x", None, {"b": 0.5}]}, nested(DEPTH - 1)],
            [b"x", [b"x"], {1: 2}, nested(DEPTH + 1), [float("nan")]],
        ),
    ],
)
def test_what_fits_and_what_does_not(shape, fits, others):
    for value in fits:
        shape(value)
    for value in others:
        with pytest.raises(ValueRefused):
            shape(value)


@pytest.mark.parametrize(
    ("value", "path", "wanted", "got"),
    [
        (5, "", "a map", "int"),
        ({}, "nodes", "a value", "nothing"),
        ({"nodes": None}, "nodes", "a list", "null"),
        ({"nodes": [{"name": "a"}, {"name": 5}]}, "nodes[1].name", "text", "int"),
        (
            {"nodes": [{"name": "a", "labels": {"x": []}}]},
            "nodes[0].labels.x",
            "text, a whole number, true or false",
            "list",
        ),
        ({"nodes": [5]}, "nodes[0]", "a map", "int"),
    ],
)
def test_the_refusal_leads_to_the_place(value, path, wanted, got):
    with pytest.raises(ValueRefused) as caught:
        NESTED(value)
    assert mismatch(caught.value) == f"expected {wanted}{path and ' at '}{path}, got {got}"
