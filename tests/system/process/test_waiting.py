"""Commands that wait must close their clients: the finalizer of an unclosed socket can swallow a Ctrl-C."""

import pytest
from shoal.agent.errors import TryAgain


@pytest.mark.parametrize("line", ["wait --gpus 100 --timeout 2s", "drain --wait 1s"])
def test_wait_and_drain_leave_no_unclosed_socket_when_they_time_out(agents, shoal, line):
    agent = agents("one").start().ready()
    assert agent.call("claim", {"claim_id": "kept", "cpus": 0.1})["granted"]
    done = shoal(*line.split(), agent=agent, PYTHONWARNINGS="always::ResourceWarning")
    assert done.returncode == TryAgain.exit_code
    assert "unclosed" not in done.stderr
