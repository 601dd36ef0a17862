"""An agent before 0.16 gets text in place of a `to_wire()` list that it would refuse."""

from shoal.agent.client import protocol
from shoal.capabilities import parse_requirement

CHEAP, LARGE = parse_requirement("price<2").to_wire(), parse_requirement("ram_mb>=4096").to_wire()


def call_with(wanted):
    options = {"fallbacks": [wanted, LARGE], "prefer": [{"requirement": wanted, "weight": 2}]}
    return {"task": {"requirement": wanted}, "options": options}


def test_requirement_list_is_converted_to_text_only_for_an_older_agent():
    assert protocol.adapt_arguments_to_agent(call_with(CHEAP), {"version": "0.15.0"}) == call_with("price<2")
    assert protocol.adapt_arguments_to_agent(call_with(CHEAP), {"version": "0.16.0"}) == call_with(CHEAP)


def test_options_without_a_task_are_rewritten_for_an_older_agent():
    args = {"options": {"fallbacks": [CHEAP]}}
    assert protocol.may_need_rewrite_for_older_agent(args)
    assert protocol.build_query_for_labels_in_description(args, {"version": "0.14.0"}) is None
    assert protocol.adapt_arguments_to_agent(args, {"version": "0.14.0"}) == {"options": {"fallbacks": ["price<2"]}}
    assert not protocol.may_need_rewrite_for_older_agent(call_with(LARGE))
