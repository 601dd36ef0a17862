"""Every reason has a text."""

from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.placement.explain import feasibility, reason_texts
from shoal.placement.rules.filter import ReasonKind


def test_an_integer_encoded_version_is_printed_in_dotted_form():
    (failing,) = parse_requirement("cuda>=13").check(NodeCapabilities({"cuda": 1210}))
    assert reason_texts.failing_term_text(failing) == "cuda>=13.0 (has 12.10)"


def test_every_exclusion_reason_has_a_formatter_and_a_rule_name():
    of_shortages = {ReasonKind.CPUS, ReasonKind.GPUS, ReasonKind.COUNTER, ReasonKind.AGENT_VERSION}
    assert {*reason_texts._FORMATTER_BY_KIND, *of_shortages} == set(ReasonKind), (
        "add it to _FORMATTER_BY_KIND in explain/reason_texts.py"
    )
    assert set(feasibility._RULE_NAMES) | {ReasonKind.CONSTRAINT} == set(ReasonKind), (
        "add it to _RULE_NAMES in placement/explain/feasibility.py; only a constraint is named by its terms"
    )
