"""Every reason has a text."""

from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.placement.explain import feasibility, reason_texts
from shoal.placement.rules.filter import ReasonKind


def test_an_encoded_version_is_printed_as_a_user_writes_it():
    (failing,) = parse_requirement("cuda>=13").check(NodeCapabilities({"cuda": 1210}))
    assert reason_texts.failing_term_text(failing) == "cuda>=13.0 (has 12.10)"


def test_every_reason_has_its_words():
    of_shortages = {ReasonKind.CPUS, ReasonKind.GPUS, ReasonKind.COUNTER, ReasonKind.AGENT_VERSION}
    assert {*reason_texts._FORMATTER_BY_KIND, *of_shortages} == set(ReasonKind), (
        "add it to _FORMATTER_BY_KIND in explain/reason_texts.py"
    )
    assert set(feasibility._RULE_NAMES) | {ReasonKind.CONSTRAINT} == set(ReasonKind), (
        "add it to _RULE_NAMES in placement/explain/feasibility.py; only a constraint is named by its terms"
    )
