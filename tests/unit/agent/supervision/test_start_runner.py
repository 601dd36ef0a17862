"""What a supervisor makes of an error in the user's start function."""

import contextvars
from unittest.mock import Mock

import pytest
from shoal.agent.errors import AgentClosed
from shoal.agent.supervision.core.values import StartFailure
from shoal.agent.supervision.start_runner import run_start_function


@pytest.mark.parametrize(
    ("error", "failure"),
    [
        (OSError("no route"), StartFailure("OSError", detail="no route")),
        (AgentClosed("has ended"), StartFailure("has ended", is_refusal=True)),
    ],
)
def test_worker_launch_error_is_unwrapped_from_nested_exception_groups(error, failure):
    start = Mock(side_effect=ExceptionGroup("outer", [ExceptionGroup("inner", [error]), KeyError()]))
    assert contextvars.copy_context().run(run_start_function, start, Mock(), has_node=True, is_running=bool) == failure
