import re

import pytest
from shoal.capabilities import NodeCapabilities, RequirementSyntaxError, parse_requirement
from shoal.capabilities.requirement.review import review
from shoal.capabilities.requirement.runtime_keys import RuntimeKey, parse_runtime_key


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("runtime(ray)", "runtime/ray"),
        ("runtime(ray, actor=Resizer)", "runtime/ray/actor/Resizer"),
        ("runtime( ray , role=worker, actor=B, actor=A )", "runtime/ray/actor/A/actor/B/role/worker"),
        ("runtime(ray, role=w, role=w)", "runtime/ray/role/w"),
    ],
)
def test_runtime_term_round_trips_through_its_key(text, key):
    requirement = parse_requirement(text)
    assert (requirement.node_keys, requirement.label_keys) == ({key}, set())
    assert str(requirement) == parse_runtime_key(key).text
    assert parse_requirement(str(requirement)) == requirement
    assert str(parse_runtime_key(key)) == key


def test_runtime_term_can_be_negated_and_used_in_alternatives():
    requirement = parse_requirement("gpu_nvidia, (runtime(ray) | !runtime(dask, role=worker))")
    assert requirement.node_keys == {"runtime/ray", "runtime/dask/role/worker"}
    assert parse_requirement(str(requirement)) == requirement


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("runtime()", "name of a runtime"),
        ("runtime(ray, actor)", "'='"),
        ("runtime(ray, slots=3)", "actor= or role="),
        ("runtime(ray, actor=a/b)", "letters, digits"),
        ("runtime(ray", "',' or ')'"),
        ("runtimes(ray)", "runtime"),
    ],
)
def test_malformed_runtime_term_raises_a_syntax_error_with_cause_and_column(text, says):
    with pytest.raises(RequirementSyntaxError, match=re.escape(says)) as refused:
        parse_requirement(text)
    assert refused.value.column >= 1


@pytest.mark.parametrize("key", ["runtime", "runtime/", "runtime/a/b", "runtime/a/what/b", "rack", "runtime/a/actor/"])
def test_parse_runtime_key_returns_none_for_malformed_or_unrelated_keys(key):
    assert parse_runtime_key(key) is None


def test_runtime_key_lists_actors_before_roles():
    assert str(RuntimeKey("a", ("x",), ("y",))) == "runtime/a/actor/x/role/y"


def test_runtime_terms_are_printed_as_they_were_written():
    asked = "!runtime(dask), runtime(ray, actor=A, actor=B, role=worker)"
    assert str(parse_requirement(asked)) == asked


@pytest.mark.parametrize("text", ["runtime=ray", "has(runtime)", "runtime"])
def test_runtime_used_as_a_label_gets_a_hint_to_the_runtime_syntax(text):
    (warning,) = review(parse_requirement(text), [NodeCapabilities({"arch": "amd64"})])
    assert str(warning) == "no known node has runtime; did you mean runtime(NAME)?"
