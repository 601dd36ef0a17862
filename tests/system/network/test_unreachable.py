"""An agent that advertises a wrong address reports the problem, and all others show it as unreachable."""

import pytest
from network_lab import PORT

pytestmark = pytest.mark.root

NOBODYS = f"10.79.9.9:{PORT}"


def test_a_node_with_a_wrong_advertised_address_reports_it_and_is_shown_as_unreachable_by_all(
    spread_out, network, on_host, shoal, eventually
):
    others = spread_out("one", "two", "three", gossip={"profile": "lan"})
    seeds = [network.hosts["one"].address]
    lost = on_host("lost", gossip={"profile": "lan", "seeds": seeds, "advertise": NOBODYS}).start().ready()
    seen = network.hosts["lost"].address
    told = f"other nodes cannot reach {NOBODYS}; packets of this node arrive from {seen}"
    eventually(lambda: lost.status()["unreachable"] == told, "the agent to notice that it is unreachable", 60)
    doctor = shoal("doctor", agent=lost)
    assert doctor.returncode == 1
    assert told in doctor.stdout
    assert "agent.unreachable" in lost.output()
    eventually(lambda: all((agent.rows().get("lost") or next(
        (row for row in agent.rows().values() if row["node_id"] == lost.node_id), {})).get("unreachable")
        for agent in (*others, lost)), "all others to show it as unreachable", 60)  # fmt: skip
    for agent in (*others, lost):
        assert lost.node_id not in shoal("find", "-o", "name", agent=agent).stdout
        assert "lost" not in shoal("find", "-o", "name", agent=agent).stdout.split()
    assert others[0].status()["unreachable"] is None


def test_an_unreachable_node_becomes_reachable_when_it_gets_its_advertised_address(
    spread_out, network, on_host, eventually
):
    others = spread_out("one", "two", "three", gossip={"profile": "lan"})
    seeds = [network.hosts["one"].address]
    lost = on_host("lost", gossip={"profile": "lan", "seeds": seeds, "bind": f"0.0.0.0:{PORT}", "advertise": NOBODYS})
    lost.start().ready()
    eventually(lambda: lost.status()["unreachable"], "the agent to notice that it is unreachable", 60)
    host, _, _ = NOBODYS.rpartition(":")
    network._ip(network.hosts["lost"].namespace, f"address add {host}/16 dev eth0")
    eventually(lambda: lost.status()["unreachable"] is None, "the agent to be reachable again", 30)
    eventually(lambda: all(agent.states().get("lost") == "alive" for agent in others), "the agent to be alive", 30)
    eventually(
        lambda: not any(agent.rows()["lost"]["unreachable"] for agent in others),
        "all others to show it as reachable",
        30,
    )
