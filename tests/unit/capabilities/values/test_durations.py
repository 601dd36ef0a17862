"""Durations are read as people type them, or refused with the cause."""

import pytest
from shoal.capabilities.values.durations import parse_duration
from shoal.capabilities.values.errors import ValueRefused


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90), ("0.5s", 0.5), (".5", 0.5), ("500ms", 0.5), ("1e3", 1000), ("36h", 129_600), ("1h30m", 5400),
        (" 1h 30 min ", 5400), ("1,5h", 5400), ("2 Days", 172_800), ("1w", 604_800), ("1:30:00", 5400),
        ("1-12:00:00", 129_600), ("0", 0),
    ],
)  # fmt: skip
def test_parse_duration_converts_common_notations_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("1:30", "1h30m or 1m30s"), ("1h30", "30 needs a unit"), ("3M", "months"), ("1y", "units are"),
        ("1,500s", "1500, or 1.500"), ("", "a time"), ("-1", "a time"), ("inf", "a time"), ("1s" * 40, "a time"),
    ],
)  # fmt: skip
def test_invalid_or_ambiguous_duration_is_rejected_with_the_cause(text, cause):
    with pytest.raises(ValueRefused, match=cause):
        parse_duration(text)
