"""Cached arguments give the same results and errors as a new check, in bounded memory."""

import pytest
from shoal.agent.api.arguments import Argument, ArgumentCache
from shoal.agent.errors import BadArgument
from shoal.capabilities.values.checks import integer, text

DECLARED = (Argument("limit", integer(1, 1000), default=None), Argument("words", text(10_000), default=""))


@pytest.mark.parametrize("wrong", [True, 1.0, "1", object()])
def test_a_kept_value_does_not_let_one_of_another_type_pass(wrong):
    cache = ArgumentCache()
    assert cache.check("find", DECLARED, {"limit": 1}) == {"limit": 1, "words": ""}
    with pytest.raises(BadArgument, match="limit"):
        cache.check("find", DECLARED, {"limit": wrong})


def test_arguments_of_one_call_do_not_pass_for_another():
    cache = ArgumentCache()
    cache.check("find", DECLARED, {"limit": 1})
    with pytest.raises(BadArgument, match="no such argument"):
        cache.check("status", (), {"limit": 1})


def test_only_recent_and_short_arguments_are_kept():
    cache = ArgumentCache()

    def check(**given):
        return cache.check("find", DECLARED, given)

    first = check(limit=1)
    assert check(limit=1) is first
    for limit in range(2, 200):
        check(limit=limit)
    assert check(limit=1) is not first
    assert check(words="a" * 5000) is not check(words="a" * 5000)
