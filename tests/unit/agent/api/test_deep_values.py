"""Another agent can send lists that are nested too deeply for `repr` and `str`."""

from functools import reduce

import pytest
from shoal.agent.api.arguments import Argument
from shoal.agent.api.audit import _format_argument_for_log
from shoal.agent.errors import ShoalError, from_wire

DEEP = reduce(lambda inner, _: [inner], range(1020), [])


@pytest.mark.parametrize("field", ["kind", "msg"])
def test_an_error_with_a_deep_field_is_a_plain_error(field):
    error = from_wire({field: DEEP})
    assert (type(error), error.message) == (ShoalError, "the agent gave no reason")


def test_the_audit_log_shows_a_deep_argument_briefly():
    assert len(_format_argument_for_log(Argument("note", lambda value, _: value), DEEP)) < 300
