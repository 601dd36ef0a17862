"""Agents that are paused with SIGSTOP and continue."""

import signal
import time

import pytest

pytestmark = pytest.mark.root

PERIOD = 1.0
# Additional seconds, because the machine may be busy.
SLACK = 1.0


def told(watching, kind):
    """Returns the names of the nodes for which any watcher got an event of this kind."""
    return {event["node"]["name"] for seen in watching for event in seen.events if event["event"] == kind}


def test_agent_suspects_nobody_after_being_paused_with_sigstop(spread_out, watch, throughout, eventually):
    agents = *others, frozen = spread_out("one", "two", "three", "four", "frozen")
    alive = dict.fromkeys((agent.name for agent in agents), "alive")
    node_id = frozen.node_id
    watching = [watch(agent) for agent in agents]

    frozen.send(signal.SIGSTOP)
    throughout(3, lambda: not told(watching, "failed"), "no failed node")
    frozen.send(signal.SIGCONT)
    eventually(lambda: all(agent.states() == alive for agent in agents), "the paused agent to be alive on all agents")
    throughout(3, lambda: not told(watching, "failed"), "no failed node")
    assert told(watching, "suspected") <= {"frozen"}

    frozen.send(signal.SIGSTOP)
    throughout(30, lambda: told(watching, "failed") <= {"frozen"}, "no other node failed")
    assert all(agent.states()["frozen"] == "dead" for agent in others)
    frozen.send(signal.SIGCONT)
    thawed = time.time()
    eventually(lambda: all(agent.states() == alive for agent in agents), "the return of the paused agent")
    back = [max(seen.at("refuted", node_id)) for seen in watching[:-1]]
    assert max(back) - thawed < 2 * PERIOD + SLACK
    throughout(3, lambda: all(agent.states() == alive for agent in agents), "no new failure")
    assert told(watching, "failed") == told(watching, "suspected") == {"frozen"}
    assert told(watching[-1:], "suspected") == set(), "the paused agent accused nobody"
    assert told(watching, "replaced") == set(), "the paused agent was not restarted"
