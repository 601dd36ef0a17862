"""When a queue logs in again. No login is made: the tests end each one themselves."""

import pytest
from shoal.agent.jobs.queue import links
from shoal.agent.jobs.ssh import SshCaller


@pytest.fixture
def denied(monkeypatch):
    """Links whose key a node has refused so often that the next login is minutes away."""
    monkeypatch.setattr(links, "in_thread", lambda _work: None)
    made = links.RunnerLinks(None, "", "", SshCaller(variables={}, directory=b"/"))
    for _ in range(12):
        made.want("a", "alpha", patience=0.0)
        made.take(made._nodes["a"].opening, links.LinkEnded(reason="Permission denied (publickey)."))
    return made


def test_only_a_new_ssh_agent_ends_the_pause_after_a_refused_key(denied, tmp_path):
    def logs_in_after(variables):
        denied.take_login(SshCaller(variables=variables, directory=b"/"))
        denied.tick(None)
        return denied.is_opening()

    keys = {links.KEYS_VARIABLE: bytes(tmp_path / "agent")}
    assert not logs_in_after({})
    assert not logs_in_after(keys)
    (tmp_path / "agent").touch()
    assert logs_in_after(keys)
    denied.take(denied._nodes["a"].opening, links.LinkEnded(reason="Permission denied (publickey)."))
    assert not logs_in_after(keys)
