"""Invalid options are refused, and one text or node stands for a list of one."""

import pytest
from shoal.agent import Node
from shoal.capabilities import PlacementRequirement
from shoal.placement import AntiAffinity, NodeFacts, NodeRecord, OptionRefused, Options, Preference, Spread, Task

ANY = PlacementRequirement()


@pytest.mark.parametrize(
    "fields",
    [{"count": 0}, {"count": 5000}, {"seed": -1}, {"seed": 1 << 64}, {"prefer_local": -1}, {"fallbacks": (ANY,) * 9}],
)
def test_options_out_of_range_are_refused(fields):
    with pytest.raises(OptionRefused) as refused:
        Options(**fields)
    assert refused.value.field == next(iter(fields))


def test_a_preference_weight_or_max_skew_of_zero_is_refused():
    with pytest.raises(OptionRefused):
        Preference(requirement=ANY, weight=0)
    with pytest.raises(OptionRefused):
        Spread(label="zone", max_skew=0)


@pytest.mark.parametrize("given", ["pi", Node("pi"), NodeFacts("pi"), [NodeRecord(node_id="pi", name="other")]])
def test_a_single_string_or_node_object_is_accepted_as_a_list_of_node_names(given):
    assert Options(avoid=given).avoid == ("pi",)
    assert Spread(label="rack", placed=given).placed == ("pi",)
    assert AntiAffinity(label="rack", apart_from=given).apart_from == ("pi",)


def test_a_set_passed_as_avoid_is_stored_without_being_copied():
    for failed in (set(), {"pi"}):
        assert Options(avoid=failed).avoid is failed


def test_a_single_string_is_accepted_for_tools_backends_and_command():
    task = Task(required_tools="ollama", preferred_backends="mlx", command="ollama run 'my model'")
    assert task == Task(required_tools=["ollama"], preferred_backends=["mlx"], command=["ollama", "run", "my model"])
    assert Task(required_tools="", command="echo it's") == Task(command=["echo", "it's"])
