"""Packet loss between real agents on separate hosts: random, in one direction, in both directions, or only UDP."""

import time

import pytest

pytestmark = pytest.mark.root

# Probe period and retry interval of the `local` profile, in seconds.
PERIOD = 1.0
RETRY = 10.0
# Additional seconds, because the machine may be busy.
SLACK = 1.0
# Seconds in which all nodes probe each other several times and confirmed suspicions (3 s) end.
LONG = 15.0


def ids(agents):
    return {agent.name: agent.node_id for agent in agents}


def told(watching, kind):
    """Returns (node name, watcher) for each event of this kind."""
    return [(event["node"]["name"], seen) for seen in watching for event in seen.events if event["event"] == kind]


def picture(agent):
    """Returns what must become equal on all agents."""
    return {
        name: (row["node_id"], row["state"], row["addr"], row["generation"], row["incarnation"])
        for name, row in agent.rows().items()
    }


def same_everywhere(agents):
    pictures = [picture(agent) for agent in agents]
    return all(each == pictures[0] for each in pictures)


def labelled(agents, name, mark):
    """Returns True when all agents know this `mark` label of the node."""
    return all((agent.rows()[name]["labels"] or {}).get("mark") == mark for agent in agents)


def all_alive(agents):
    names = {agent.name for agent in agents}
    return all(agent.states() == dict.fromkeys(names, "alive") for agent in agents)


@pytest.mark.long
def test_no_node_is_declared_dead_because_of_packet_loss_alone(spread_out, network, watch, throughout, eventually):
    # With one relay and few retransmissions, the profile `local` sometimes declares a node dead at 20 % loss.
    agents = spread_out("one", "two", "three", "four", "five", "six", gossip={"profile": "lan"})
    watching = [watch(agent) for agent in agents]
    for loss, seconds in ((0.05, 15), (0.2, 30)):
        network.lose(loss)
        throughout(seconds, lambda: not told(watching, "failed"), "no failed node")
        agents[1].call("labels_set", {"labels": {"mark": seconds}})
        eventually(
            lambda want=seconds: labelled(agents, "two", want), "the label on all agents, in spite of packet loss"
        )
        eventually(lambda: all_alive(agents), "all agents to be alive, in spite of packet loss")
        assert network.dropped > loss * seconds * len(agents), "each agent sends at least one packet a second"
    network.heal()
    eventually(lambda: all_alive(agents) and same_everywhere(agents), "the same view on all agents")
    assert told(watching, "failed") == told(watching, "left") == []


def test_a_node_that_udp_does_not_reach_stays_alive_and_is_flagged_udp_broken(
    spread_out, network, watch, throughout, eventually
):
    """Reported as serf#216."""
    agents = one, *_ = spread_out("one", "two", "three", "four")
    others, two = [agent for agent in agents if agent.name != "two"], ids(agents)["two"]
    watching = [watch(agent) for agent in others]
    began = time.time()
    network.cut_udp(["one", "three", "four"], ["two"])
    flagged = eventually(lambda: [at for seen in watching for at in seen.at("udp-broken", two)], "the event udp-broken")
    # The flag appears after three probe periods, and the round that began at their end.
    assert min(flagged) - began < 4 * PERIOD + SLACK
    eventually(lambda: all(seen.at("udp-broken", two) for seen in watching), "the event udp-broken at all three agents")
    found = [finding for finding in one.call("doctor", {}, 60)["findings"] if "udp-broken" in finding["what"]]
    assert found, "the doctor reports it"
    throughout(LONG - (time.time() - began), lambda: not told(watching, "failed"), "two alive")
    assert told(watching, "failed") == []
    assert "two" in one.living()
    network.heal()
    healed = time.time()
    eventually(lambda: all(seen.at("udp-works", two) for seen in watching), "the end of udp-broken")
    assert max(seen.at("udp-works", two)[0] for seen in watching) - healed < 7 * PERIOD + SLACK, "2N - 1 periods"
    eventually(lambda: all_alive(agents) and same_everywhere(agents), "the same view on all agents")


def test_no_node_is_declared_dead_when_packets_are_blocked_in_one_direction(
    spread_out, network, watch, throughout, eventually
):
    agents = spread_out("one", "two", "three", "four", "five")
    watching = [watch(agent) for agent in agents]
    network.cut_one_way((["one"], ["two"]))
    throughout(LONG, lambda: not told(watching, "failed"), "no failed node")
    assert network.dropped > 10
    assert told(watching, "failed") == []
    agents[1].call("labels_set", {"labels": {"mark": 7}})
    eventually(lambda: labelled(agents, "two", 7), "the label to arrive over other nodes")
    network.heal()
    eventually(lambda: all_alive(agents) and same_everywhere(agents), "the same view on all agents")


def test_nodes_that_cannot_send_or_receive_cause_no_healthy_node_to_be_declared_dead(
    spread_out, network, watch, throughout, eventually
):
    """Reported as antrea#4491.

    The three nodes cannot refute, so the others declare them dead. Their own accusations of the others must have no
    effect.
    """
    healthy, sick = ["one", "two", "three", "four"], {"deaf", "mute", "lost"}
    agents = *others, deaf, _, lost = spread_out(*healthy, "deaf", "mute", "lost")
    watching = [watch(agent) for agent in others]
    network.cut_one_way(
        ([*healthy, "mute", "lost"], ["deaf"]),
        (["mute"], [*healthy, "lost"]),
        ([*healthy, "deaf"], ["lost"]),
        (["lost"], [*healthy, "mute"]),
    )
    seen = dict.fromkeys(healthy, "alive") | dict.fromkeys(sick, "dead")
    eventually(
        lambda: all(agent.states() == seen for agent in others), "the three disconnected nodes to be shown as dead"
    )
    eventually(
        lambda: deaf.status()["isolated"] and lost.status()["isolated"],
        "the disconnected nodes to notice their isolation",
    )
    throughout(5, lambda: all(agent.states() == seen for agent in others), "no failure among the others")
    network.heal()
    healed = time.time()
    eventually(lambda: all_alive(agents), "the return of the three nodes")
    assert time.time() - healed < 2 * RETRY + SLACK
    assert {name for name, _ in told(watching, "failed")} == sick
    eventually(lambda: same_everywhere(agents), "the same view on all agents")
    assert not any(agent.status()["isolated"] for agent in agents)


def test_two_halves_of_a_partition_merge_within_30_s_after_it_heals(spread_out, network, watch, throughout, eventually):
    """Reported as memberlist#222 and foca#15."""
    left, right = ["one", "two", "three"], ["four", "five", "six"]
    agents = spread_out(*left, *right)
    sides = [(agents[:3], left, right), (agents[3:], right, left)]
    watching = [([watch(agent) for agent in here], names) for here, names, _ in sides]
    network.cut(left, right)
    for here, names, away in sides:
        halved = dict.fromkeys(names, "alive") | dict.fromkeys(away, "dead")
        eventually(lambda here=here, halved=halved: all(agent.states() == halved for agent in here), "two halves")
    agents[4].call("labels_set", {"labels": {"mark": 7}})
    throughout(3, lambda: not all_alive(agents), "separate halves")
    network.heal()
    healed = time.time()
    eventually(lambda: all_alive(agents) and same_everywhere(agents), "one cluster")
    assert time.time() - healed < 30
    eventually(lambda: labelled(agents, "five", 7), "the label that was set in the other half")
    for seen, names in watching:
        assert {name for name, _ in told(seen, "failed")}.isdisjoint(names), "no node failed in its own half"
