from types import SimpleNamespace

import pytest
from shoal.agent.client.values import Worker
from shoal.agent.cluster.scrape_targets import encode_metrics_address, node_scrape_targets, worker_scrape_targets
from shoal.gossip.values.member import Member, Section, SectionKind, State

ROSTER = SimpleNamespace(view={}, get_node_name=lambda node_id: f"n{node_id[-1]}", label_sources=lambda _: {})
EVERYWHERE = encode_metrics_address(("0.0.0.0", 7933))


def member(number=1, payload=EVERYWHERE, *, host="10.0.0.1", state=State.ALIVE, generation=5):
    return Member(
        node_id=bytes([number]) * 16, generation=generation, incarnation=0, address=(host, 7931), state=state, since=0,
        sections={SectionKind.METRICS: Section(5, 1, b"", payload)}, vitals=None, vitals_at=None, udp_broken=False,
    )  # fmt: skip


def targets(*members):
    return {group["labels"]["node"]: group["targets"][0] for group in node_scrape_targets(members, ROSTER, "lab")}


@pytest.mark.parametrize(
    ("node", "target"),
    [
        (member(), "10.0.0.1:7933"),
        (member(state=State.DEAD), "10.0.0.1:7933"),
        (member(payload=encode_metrics_address(("::", 1)), host="fd00::1"), "[fd00::1]:1"),
        (member(payload=encode_metrics_address(("10.9.9.9", 1))), "10.9.9.9:1"),
        (member(payload=encode_metrics_address(("127.0.0.1", 1)), host="127.0.0.1"), "127.0.0.1:1"),
        (member(payload=encode_metrics_address(("127.0.0.1", 1))), None),
        (member(state=State.LEFT), None),
        (member(generation=6), None),
        (member(payload=b""), None),
        (member(payload=encode_metrics_address(("example.com/path?", 1))), None),
    ],
)
def test_node_is_a_scrape_target_only_at_an_address_that_prometheus_can_reach(node, target):
    assert targets(node).get("n1") == target


def test_dead_node_is_not_a_scrape_target_if_a_live_node_has_its_address():
    assert targets(member(1), member(2, state=State.DEAD)) == {"n1": "10.0.0.1:7933"}


def test_worker_is_a_scrape_target_only_if_it_has_served_and_uses_the_address_of_its_node():
    view = {"a": SimpleNamespace(addr="10.0.0.1:7931"), "b": SimpleNamespace(addr="[fd00::2]:7931")}
    handles = "10.0.0.1:1", "http://10.0.0.1:2/", "10.0.0.9:1", "tcp://10.0.0.1:1", "10.0.0.1:1/x", "actor"
    workers = [
        *(Worker("chat", "w", handle, node_id="a") for handle in handles),
        Worker("chat", "w", "[fd00::2]:3", node_id="b", state="starting", labels={"shoal.served": True}),
        Worker("chat", "w", "[fd00::2]:4", node_id="b", state="starting"),
    ]
    assert [each["targets"][0] for each in worker_scrape_targets(workers, view)] == [
        "10.0.0.1:1",
        "10.0.0.1:2",
        "[fd00::2]:3",
    ]
