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
def test_a_runtime_is_a_key_that_is_written_and_read_back(text, key):
    requirement = parse_requirement(text)
    assert (requirement.node_keys, requirement.label_keys) == ({key}, set())
    assert str(requirement) == parse_runtime_key(key).text
    assert parse_requirement(str(requirement)) == requirement
    assert str(parse_runtime_key(key)) == key


def test_it_stands_in_alternatives_and_is_negated():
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
def test_mistakes_are_reported_with_their_place(text, says):
    with pytest.raises(RequirementSyntaxError, match=re.escape(says)) as refused:
        parse_requirement(text)
    assert refused.value.column >= 1


@pytest.mark.parametrize("key", ["runtime", "runtime/", "runtime/a/b", "runtime/a/what/b", "rack", "runtime/a/actor/"])
def test_other_keys_ask_for_no_runtime(key):
    assert parse_runtime_key(key) is None


def test_names_are_sorted():
    assert str(RuntimeKey("a", ("x",), ("y",))) == "runtime/a/actor/x/role/y"


def test_an_answer_writes_a_runtime_as_the_question_did():
    asked = "!runtime(dask), runtime(ray, actor=A, actor=B, role=worker)"
    assert str(parse_requirement(asked)) == asked


@pytest.mark.parametrize("text", ["runtime=ray", "has(runtime)", "runtime"])
def test_a_runtime_that_is_asked_for_as_a_label_gets_the_right_form(text):
    (warning,) = review(parse_requirement(text), [NodeCapabilities({"arch": "amd64"})])
    assert str(warning) == "no known node has runtime; did you mean runtime(NAME)?"
