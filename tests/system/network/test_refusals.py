"""A port that refuses packets shortens the suspicion of a killed agent. Agents behind a rejecting filter stay alive."""

import subprocess
import sys

import pytest
from network_lab import PORT

pytestmark = pytest.mark.root

NAMES = ("one", "two", "three", "four", "five", "six")
# Seconds of the `lan` profile with six nodes: suspicion of a node that refuses packets, and shortest other suspicion.
REFUSED, SHORTEST = 3.0, 4.0
# Additional seconds, because the machine may be busy.
SLACK = 1.5


def suspicions(watching, node_id):
    """Returns, for each watcher, the seconds between the events `suspected` and `failed` of the node."""
    return [seen.at("failed", node_id)[0] - seen.at("suspected", node_id)[-1] for seen in watching]


@pytest.fixture
def lan(spread_out):
    return spread_out(*NAMES, gossip={"profile": "lan"})


def test_killed_agent_whose_port_is_closed_is_declared_dead_after_a_shortened_timeout(lan, watch, eventually):
    *others, victim = lan
    node_id = victim.node_id
    watching = [watch(agent) for agent in others]
    victim.kill()
    eventually(
        lambda: all(seen.at("failed", node_id) for seen in watching), "the killed agent to be shown as dead by all"
    )
    assert max(suspicions(watching, node_id)) < REFUSED + SLACK
    assert min(suspicions(watching, node_id)) > REFUSED - 0.1


def test_a_killed_agent_that_restarts_after_a_second_is_never_declared_dead(lan, watch, throughout, eventually):
    *others, victim = lan
    node_id = victim.node_id
    watching = [watch(agent) for agent in others]
    for restarts in (1, 2):
        victim.restart_after(1.0).ready()
        eventually(lambda count=restarts: all(len(seen.at("replaced", node_id)) == count for seen in watching))
        eventually(
            lambda: all(agent.states() == dict.fromkeys(NAMES, "alive") for agent in others),
            "the restarted agent to be alive",
        )
    throughout(5.0, lambda: not any(seen.at("failed", node_id) for seen in watching), "no failure after the restart")
    assert all(len(seen.at("replaced", node_id)) == 2 for seen in watching)


@pytest.mark.parametrize(
    ("share", "tracking"),
    [
        pytest.param(NAMES[1:2], False, marks=pytest.mark.long),
        pytest.param(NAMES[1:3], False, marks=pytest.mark.long),
        (NAMES[1:], True),
    ],
    ids=["one peer", "some", "all"],
)
def test_no_node_is_declared_dead_when_a_firewall_rejects_incoming_packets(
    lan, network, watch, throughout, share, tracking
):
    """A filter that rejects even answers has the effect of a cut. So the filter against all hosts lets answers pass."""
    node_id = lan[0].node_id
    watching = [watch(agent) for agent in lan[1:]]
    network.reject(network.hosts["one"], share, tracking=tracking)
    throughout(20.0, lambda: not any(seen.at("failed", node_id) for seen in watching), "the filtered agent alive")
    assert network.rejected(network.hosts["one"]) > 0


@pytest.mark.long
def test_two_nodes_whose_filters_reject_each_other_both_stay_alive(lan, network, watch, throughout):
    watching = [watch(agent) for agent in lan]
    network.reject(network.hosts["one"], ["two"], tracking=False)
    network.reject(network.hosts["two"], ["one"], tracking=False)
    throughout(
        20.0, lambda: not any(e["event"] == "failed" for seen in watching for e in seen.events), "no failed node"
    )
    assert all(network.rejected(network.hosts[name]) > 0 for name in ("one", "two"))


def test_unplugged_node_is_declared_dead_only_after_the_full_suspicion_timeout(lan, network, watch, eventually):
    *others, victim = lan
    node_id = victim.node_id
    watching = [watch(agent) for agent in others]
    network.plug(network.hosts["six"], connected=False)
    eventually(
        lambda: all(seen.at("failed", node_id) for seen in watching), "the disconnected node to be shown as dead by all"
    )
    assert min(suspicions(watching, node_id)) > SHORTEST - 0.1
    network.plug(network.hosts["six"], connected=True)
    eventually(
        lambda: all(agent.states() == dict.fromkeys(NAMES, "alive") for agent in lan),
        "the return of the disconnected node",
    )


ASK = """
import sys, trio
from shoal.agent.net.tcp import send_tcp_request
print(trio.run(send_tcp_request, (sys.argv[1], int(sys.argv[2])), b"question", 5))
"""


@pytest.mark.parametrize(("icmp", "closed"), [(False, True), (True, False)])
def test_a_connection_counts_as_closed_after_a_tcp_reset_but_not_after_an_icmp_error(network, icmp, closed):
    here, there = network.host("here"), network.host("there")
    network.reject(there, ["here"], icmp=icmp)
    command = [*here.within, sys.executable, "-c", ASK, there.v4, str(PORT)]
    told = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    assert told == f"ConnectionRefused(closed={closed})\n"
