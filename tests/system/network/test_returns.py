"""Agents that return: from another address, all at once without seeds, or as two agents with the same node id."""

import json
import shutil

import pytest
from network_lab import PORT

pytestmark = pytest.mark.root

# Seconds in which news reaches up to 16 nodes with the `wan` profile: tick x (ceil(log4 N) + 1).
SPREAD = 0.5 * 3
# Additional seconds, because the machine may be busy.
SLACK = 1.0
# Events that may accompany the `replaced` event of a restart: a new address, the sections again, or a missed probe.
ACCOMPANYING = {"address", "record", "schedule", "engines", "history", "suspected", "refuted"}


def alive(agents):
    return dict.fromkeys((agent.name for agent in agents), "alive")


def remembered(agent):
    """Returns the number of peers in the agent's state directory."""
    peers = agent.state / "peers.json"
    return len(json.loads(peers.read_text())["value"]) if peers.exists() else 0


def test_every_peer_sees_a_restart_at_another_address_as_exactly_one_event(
    spread_out, network, watch, throughout, eventually
):
    """Uses the `wan` profile, because a restart may take seconds on a busy machine."""
    agents = *others, mover = spread_out("one", "two", "three", "four", "five", "mover", gossip={"profile": "wan"})
    before = mover.status()
    watching = [watch(agent) for agent in others]
    mover.kill()
    network.move(network.hosts["mover"])
    moved = network.hosts["mover"].address
    mover.configure(
        {
            "gossip": {
                "bind": moved,
                "allow_plaintext": True,
                "profile": "wan",
                "seeds": [network.hosts["one"].address],
            }
        }
    )
    mover.start().ready()
    node_id = mover.node_id
    assert node_id == before["node_id"]
    eventually(lambda: all(seen.at("replaced", node_id) for seen in watching), "all others to see the restart")
    told = [seen.at("replaced", node_id)[0] for seen in watching]
    assert max(told) - min(told) < SPREAD + SLACK
    for agent in others:
        row = eventually(
            lambda agent=agent: (row := agent.rows()["mover"])["addr"] == moved and row, "the new address on all agents"
        )
        assert row["generation"] > before["generation"]
    eventually(lambda: all(agent.states() == alive(agents) for agent in agents), "all agents to be alive")
    throughout(3, lambda: not any("failed" in seen.kinds(node_id) for seen in watching), "no failed node")
    for seen in watching:
        assert [kind for kind in seen.kinds(node_id) if kind not in ACCOMPANYING] == ["replaced"]


def test_agent_announces_a_changed_address_without_restarting(spread_out, network, watch, throughout, eventually):
    """As after a new DHCP lease: the agent is bound to every address, and announces the new one without a restart."""
    agents = *others, mover = spread_out("one", "two", "three", "mover", gossip={"profile": "lan"})
    mover.kill()
    everything = {"bind": f"0.0.0.0:{PORT}", "allow_plaintext": True, "profile": "lan"}
    mover.configure({"gossip": {**everything, "seeds": [network.hosts["one"].address]}})
    mover.start().ready()
    eventually(lambda: all(agent.states() == alive(agents) for agent in agents), "all agents to be alive")
    before = mover.status()
    # All agents must know the new generation first, so that the watchers see only events of the move.
    run = before["generation"]
    eventually(
        lambda: all(agent.rows()["mover"]["generation"] == run for agent in others), "the new generation on all agents"
    )
    watching = [watch(agent) for agent in others]
    network.move(network.hosts["mover"])
    moved = network.hosts["mover"].address
    for agent in others:
        eventually(lambda agent=agent: agent.rows()["mover"]["addr"] == moved, "the new address on all agents")
    eventually(lambda: all(agent.states() == alive(agents) for agent in agents), "all agents to be alive")
    throughout(3, lambda: not any("failed" in seen.kinds(mover.node_id) for seen in watching), "no failed node")
    assert all("replaced" not in seen.kinds(mover.node_id) for seen in watching)
    assert mover.status()["generation"] == before["generation"]
    assert mover.status()["addr"] == moved


def test_cluster_rejoins_without_seeds_after_all_agents_are_killed_and_restarted(
    spread_out, network, throughout, eventually
):
    names = ("one", "two", "three", "four", "five", "six")
    agents = spread_out(*names)
    before = {agent.name: agent.status() for agent in agents}
    # Each agent knows at least three of the five, so together they know all.
    eventually(lambda: all(remembered(agent) >= 3 for agent in agents), "stored addresses on all disks")
    for agent in agents:
        agent.kill()
    for agent in agents:
        agent.configure({"gossip": {"bind": network.hosts[agent.name].address, "allow_plaintext": True}})
        agent.start()
    for agent in agents:
        agent.ready()
    eventually(lambda: all(agent.states() == alive(agents) for agent in agents), "all agents to know each other")
    after = {agent.name: agent.status() for agent in agents}
    for name in names:
        assert after[name]["node_id"] == before[name]["node_id"]
        assert after[name]["generation"] > before[name]["generation"]
    throughout(3, lambda: all(agent.living() == set(names) for agent in agents), "all agents know each other")


@pytest.mark.needs("unshare", "hostname")
def test_the_copy_of_a_running_node_takes_a_new_id(spread_out, on_host, watch, settled, eventually):
    """As after a copy of the state directory to another machine, while the original still runs."""
    agents = one, _, _, twin = spread_out("one", "two", "three", "twin", gossip={"profile": "lan"})
    shared = twin.node_id
    clone = on_host("clone", gossip={"seeds": [one.address], "profile": "lan"})
    # With the same boot id and host name, a node that has stored its peers would take this for its own restart.
    clone.within = (*clone.within, "unshare", "--uts", "sh", "-c", 'hostname clone && exec "$@"', "sh")
    eventually(lambda: remembered(twin), "peers on the disk of the original")
    shutil.copytree(twin.state, clone.state, ignore=shutil.ignore_patterns("*.draft"))
    agents = (*agents, clone)
    watching = [watch(agent) for agent in agents[:-1]]
    clone.start().ready()
    eventually(lambda: clone.node_id != shared, "the copy to take another id")
    assert twin.node_id == shared, "the claims of the original go by its id"

    view = settled(agents, {agent.name: agent.address for agent in agents}, seconds=5)
    assert [view[agent.name]["node_id"] for agent in agents] == [agent.node_id for agent in agents]
    assert [agent.output().count("node.id_conflict") for agent in agents] == [0, 0, 0, 0, 1]
    kinds = {
        agent.name: [event["event"] for event in seen.events] for agent, seen in zip(agents[:4], watching, strict=True)
    }
    assert "conflict" not in kinds["twin"]
    for name in ("one", "two", "three"):
        assert "replaced" not in kinds[name], "the copy is not taken for a restart"
        assert kinds[name].count("joined") == 1, "the copy is reported as a new node"
        assert "failed" not in kinds[name]
