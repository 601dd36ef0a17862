"""Every reason has a text."""

from shoal.placement.explain import feasibility, wording
from shoal.placement.rules.filter import ReasonKind


def test_every_reason_has_its_words():
    assert set(wording._TEXTS) == set(ReasonKind)
    assert set(feasibility._NAMES) | {ReasonKind.CONSTRAINT} == set(ReasonKind), (
        "the message names the terms of the constraint"
    )
