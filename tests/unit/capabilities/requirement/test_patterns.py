"""Patterns with `*` and `?`."""

import itertools
from fnmatch import fnmatchcase

import pytest
from shoal.capabilities.requirement.patterns import Glob

TEXTS = ["".join(letters) for length in range(6) for letters in itertools.product("ab", repeat=length)]


@pytest.mark.parametrize("pattern", ["ab", "a?", "?b*", "a*a", "*a*", "*ab*b*", "*a?*", "a*?b*b", "*?*?*"])
def test_a_pattern_matches_the_same_texts_as_in_a_shell(pattern):
    matching = [text for text in TEXTS if Glob("a", pattern).fault({"a": text}) is None]
    assert matching == [text for text in TEXTS if fnmatchcase(text, pattern)]


@pytest.mark.parametrize(
    ("pattern", "hints"),
    [("gpu-*", ("gpu-", "gpu-", True)), ("a?rack*", ("a", "rack", False)), ("abc", ("abc", "abc", False))],
)
def test_glob_exposes_its_prefix_and_required_literal_for_index_lookups(pattern, hints):
    term = Glob("a", pattern)
    assert (term.prefix, term.literal, term.is_prefix) == hints
