import pytest
from shoal.agent.protocol.shape_parts import (
    COUNT,
    FLAG,
    INT,
    MAX_DEPTH,
    NOTHING,
    NUMBER,
    PLAIN,
    SCALAR,
    TEXT,
    MapSchema,
    describe_schema_mismatch,
    list_schema,
    nullable,
    string_map_schema,
)
from shoal.capabilities.values.checks import any_of, one_of
from shoal.capabilities.values.errors import ValueRefused

NESTED = MapSchema({"nodes": list_schema(MapSchema({"name": TEXT}, {"labels": string_map_schema(SCALAR)}))})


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
        (list_schema(INT), [[], [1, 2]], [{}, "ab", [1, "x"], None]),
        (string_map_schema(INT), [{}, {"a": 1}], [[], {"a": "x"}, {b"a": 1}]),
        (one_of("run", "failure"), ["run"], ["runs", 5, []]),
        (list_schema(INT).where(len, "some"), [[1]], [[], ["x"]]),
        (
            NESTED,
            [{"nodes": []}, {"nodes": [{"name": "n", "labels": {"a": 1}, "new": [None]}], "more": {"x": 1.5}}],
            [{}, 5],
        ),
        (
            PLAIN,
            [None, {"a": [1, "x", None, {"b": 0.5}]}, nested(MAX_DEPTH - 1)],
            [b"x", [b"x"], {1: 2}, nested(MAX_DEPTH + 1), [float("nan")]],
        ),
    ],
)
def test_each_validator_accepts_matching_values_and_rejects_others(shape, fits, others):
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
def test_validation_error_gives_the_path_and_the_expected_and_actual_types(value, path, wanted, got):
    with pytest.raises(ValueRefused) as caught:
        NESTED(value)
    assert describe_schema_mismatch(caught.value) == f"expected {wanted}{path and ' at '}{path}, got {got}"
