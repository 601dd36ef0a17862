"""Agents of another cluster or with another key stay out. A key rotation succeeds in spite of packet loss."""

import contextlib

import pytest
from shoal.agent.errors import ShoalError
from shoal.gossip import key_id, key_text, parse_key

pytestmark = pytest.mark.root

OLD, NEW, OTHER = (key_text(bytes([number]) * 32) for number in (1, 2, 3))
REFUSED = "refused: wrong key or cluster"


@pytest.fixture
def key_file(directory):
    """Writes key files with mode 0600."""

    def key_file(name, key):
        path = directory / name
        path.write_text(f"{key}\n")
        path.chmod(0o600)
        return str(path)

    return key_file


@pytest.fixture(params=["another cluster", "another key"])
def ours_and_theirs(request, key_file):
    """Returns the gossip settings of two clusters that must stay separate."""
    if request.param == "another cluster":
        return {}, {"cluster": "reef"}
    return {"key_file": key_file("ours.key", OLD)}, {"key_file": key_file("theirs.key", OTHER)}


def facts(agent):
    """Returns what other clusters must not change."""
    return {
        name: (row["node_id"], row["state"], row["addr"], row["generation"], row["incarnation"])
        for name, row in agent.rows().items()
    }


def host_of(agent):
    return agent.address.rpartition(":")[0]


def test_a_node_of_another_cluster_at_an_old_address_does_not_join(
    spread_out, on_host, throughout, eventually, ours_and_theirs
):
    """An agent of another cluster gets the address of a dead member and must not replace it."""
    ours, theirs = ours_and_theirs
    *agents, gone = spread_out("one", "two", "three", "gone", gossip=ours)
    one, place = agents[0], host_of(gone)
    alive = {name: row for name, row in facts(one).items() if name != "gone"}
    gone.kill()
    friend = on_host("friend", gossip=theirs).start().ready()
    # It belongs to another cluster, but its seeds still include a member of this cluster.
    seeds = [friend.address, one.address]
    stranger = on_host("stranger", "gone", gossip={**theirs, "seeds": seeds}).start().ready()
    eventually(
        lambda: all(agent.states()["gone"] == "dead" for agent in agents), "the former member to be shown as dead"
    )
    apart = {"stranger": "alive", "friend": "alive"}
    eventually(lambda: stranger.states() == friend.states() == apart, "the other cluster to form")
    before = facts(one)

    def refused(agent):
        return agent.status()["gossip"].get(REFUSED, 0)

    def refuses(agent, other):
        """The agents also ping the old address by themselves, but rarely: every 10 s with a probability of 1/4."""
        with contextlib.suppress(ShoalError):
            other.call("join", {"addresses": [agent.address]}, timeout=0.3)
        return refused(agent) > 2

    eventually(lambda: refuses(one, stranger), "refused packets in this cluster")
    eventually(lambda: refuses(stranger, one), "refused packets in the other cluster")
    throughout(3, lambda: stranger.states() == friend.states() == apart, "separate clusters")
    assert {name: row for name, row in before.items() if name != "gone"} == alive
    assert all(facts(agent) == before for agent in agents)
    for agent, sources in ((one, [place]), (stranger, map(host_of, agents))):
        lines = [line for line in agent.output().splitlines() if "packet.refused" in line]
        assert len(lines) == 1, "once a minute"
        assert any(f"source={source}:" in lines[0] for source in sources)


@pytest.fixture
def sealed(spread_out, key_file):
    """Starts an encrypted cluster."""
    return lambda *names: spread_out(*names, gossip={"key_file": key_file("ours.key", OLD)})


@pytest.fixture
def rotate(shoal, key_file):
    """Rotates to the new key from one agent."""
    return lambda agent: shoal("keys", "rotate", key_file("new.key", NEW), agent=agent)


def test_key_rotation_completes_under_packet_loss_without_false_death_reports(
    sealed, network, rotate, watch, eventually
):
    names = ("one", "two", "three", "four", "five")
    agents = sealed(*names)
    watching = [watch(agent) for agent in agents]
    network.lose(0.05)
    done = rotate(agents[1])
    assert done.returncode == 0, done.stderr
    assert network.dropped
    new = key_id(parse_key(NEW))
    for agent in agents:
        eventually(lambda agent=agent: agent.status()["encryption"] == f"key {new}", "the new key")
    alive = dict.fromkeys(names, "alive")
    eventually(lambda: all(agent.states() == alive for agent in agents), "all agents to be alive")
    told = {event["event"] for seen in watching for event in seen.events}
    assert told.isdisjoint({"failed", "left", "replaced"})
    assert sum(agent.status()["gossip"].get(REFUSED, 0) for agent in agents) == 0
