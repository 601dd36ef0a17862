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


def test_every_placement_option_of_the_agent_is_declared_in_the_rule_table():
    keywords = {rule.keyword for rule in RULES}
    assert options_from_map.schema["properties"].keys() - NO_RULES == keywords, "see client/placement_rules.py"
    assert EXAMPLES.keys() == keywords, "add an example to this file"
    assert hints.JobRules.__optional_keys__ == {rule.keyword for rule in JOB_RULES}, "see client/hints.py"
    assert hints.WorkerRules.__optional_keys__ == {rule.keyword for rule in JOB_RULES if not rule.hint_for_workers}


@pytest.mark.parametrize("rule", JOB_RULES, ids=lambda rule: rule.keyword)
def test_placement_flag_has_the_same_meaning_in_every_command(rule):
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


def test_rules_given_as_flags_dicts_or_objects_normalize_to_the_same_values():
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
def test_job_without_newer_placement_rules_sends_a_request_that_every_release_accepts(unset):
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
def test_job_rejects_placement_rules_that_would_have_no_effect(options, cause):
    with pytest.raises(BadArgument, match=cause):
        _ = parse_job_options(["true"], array="1-2", options=options).request


@pytest.mark.parametrize("options", [{"same": "rack"}, {"anti_affinity": {"label": "rack", "apart_from": ["db"]}}])
def test_install_rejects_placement_rules_that_supervise_flags_cannot_express(options):
    with pytest.raises(BadArgument, match="a supervisor"):
        build_shoal_arguments("supervise", ["web"], "--install", {"options": options})
