"""Each row of the table of placement rules reaches every command, keyword and digest that it is declared for."""

import shlex

import pytest
from shoal.agent.cli.command import command_of
from shoal.agent.cli.commands.jobs.options import build_job_options
from shoal.agent.cli.commands.resources.reserving import build_claim_request
from shoal.agent.cli.installing.functions import build_shoal_arguments
from shoal.agent.cli.rule_flags import parse_placement_rule_flags
from shoal.agent.client import hints
from shoal.agent.client.placement_rules import (
    JOB_RULES,
    RULES,
    flag_values_by_rule,
    format_rules_as_flags,
    parse_placement_rules,
)
from shoal.agent.errors import BadArgument
from shoal.agent.jobs.model.options import parse_job_options
from shoal.capabilities import parse_requirement
from shoal.placement import AntiAffinity, Options, Preference, Spread
from shoal.placement.wire.requests import options_from_map

EXAMPLES = {
    "avoid": "--avoid a --avoid b",
    "same": "--same rack --same gpu_name",
    "spread": "--spread zone:2",
    "anti_affinity": "--anti-affinity node.name",
    "prefer": "--prefer 'cpu_count>=8' --prefer=-5:spot",
    "fallbacks": "--fallback 'a, b'",
}
# These options say how a query answers, or have a flag with a wider meaning.
NO_RULES = {"count", "strict", "prefer_local", "seed", "pick", "key", "time_s"}


def parsed(command, line):
    return command_of(command).parser(command).parse(shlex.split(line))


def test_each_option_of_the_agent_is_declared():
    keywords = {rule.keyword for rule in RULES}
    assert options_from_map.schema["properties"].keys() - NO_RULES == keywords, "see client/placement_rules.py"
    assert EXAMPLES.keys() == keywords, "add an example to this file"
    assert hints.JobRules.__optional_keys__ == {rule.keyword for rule in JOB_RULES}, "see client/hints.py"
    assert hints.WorkerRules.__optional_keys__ == {rule.keyword for rule in JOB_RULES if not rule.hint_for_workers}


@pytest.mark.parametrize("rule", JOB_RULES, ids=lambda rule: rule.keyword)
def test_a_flag_means_the_same_everywhere(rule):
    line = EXAMPLES[rule.keyword]
    rules = parse_placement_rule_flags(parsed("find", line))
    sent = [parse_placement_rule_flags(parsed(command, line)) for command in ("place", "explain")]
    sent += [
        build_job_options(parsed(command, f"{line} --copies 2")).request["options"] for command in ("exec", "submit")
    ]
    sent.append(build_claim_request(parsed("claim", f"{line} --copies 2"), {})["options"])
    sent.append(parse_job_options(["true"], copies=2, options=rules).request["options"])
    if not rule.hint_for_workers:
        installed = build_shoal_arguments("supervise", ["web"], "--install", {"options": rules})
        sent.append(build_job_options(parsed("supervise", shlex.join(installed[1:]))).rules)
    meant = options_from_map(rules, "")
    assert meant != Options()
    assert [options_from_map(each, "") for each in sent] == [meant] * len(sent)
    assert format_rules_as_flags(rules) == line


def test_flags_maps_and_objects_give_one_digest():
    flags = parse_placement_rule_flags(
        parsed("find", "--avoid b,a --spread rack:1 --anti-affinity host --prefer 1:zone=a")
    )
    maps = {"spread": {"label": "rack"}, "anti_affinity": {"label": "host"}, "prefer": [{"requirement": "zone=a"}]}
    objects = Options(
        spread=Spread(label="rack"),
        anti_affinity=AntiAffinity(label="host"),
        prefer=(Preference(requirement=parse_requirement("zone=a")),),
    )
    expected = {"avoid": ["a", "b"], "spread": ["rack"], "anti_affinity": ["host"], "prefer": ["zone=a"]}
    for rules in (
        flags,
        parse_placement_rules(maps | {"avoid": "b"}, ["a"]),
        parse_placement_rules(objects, ["a", "b"]),
    ):
        assert flag_values_by_rule(rules) == expected


@pytest.mark.parametrize("unset", [None, {}, Options(), {"same": (), "spread": None}])
def test_a_job_without_new_rules_asks_what_every_release_takes(unset):
    assert parse_job_options(["true"], options=unset).request == {}
    assert parse_job_options(["true"], options=unset, avoid="pi").request == {"options": {"avoid": ["pi"]}}


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"same": "rack"}, "--same needs --copies"),
        ({"spread": {"label": "rack"}}, "--spread needs --copies"),
        ({"anti_affinity": {"label": "rack"}}, "--anti-affinity needs --copies"),
        ({"fallbacks": ["a"]}, "but got 'fallbacks'"),
        (Options(count=2), "but got 'count'"),
        ({"same": list("abcde")}, "options.same"),
        ({"spread": {}}, "options.spread.label"),
        ({"prefer": [{"requirement": "a>"}]}, r"options.prefer\[0\].requirement"),
        ("rack", "expected a map or Options"),
    ],
)
def test_a_job_refuses_what_it_would_not_obey(options, cause):
    with pytest.raises(BadArgument, match=cause):
        _ = parse_job_options(["true"], array="1-2", options=options).request


@pytest.mark.parametrize("options", [{"same": "rack"}, {"anti_affinity": {"label": "rack", "apart_from": ["db"]}}])
def test_an_installed_service_refuses_what_its_flags_cannot_say(options):
    with pytest.raises(BadArgument, match="a supervisor"):
        build_shoal_arguments("supervise", ["web"], "--install", {"options": options})
