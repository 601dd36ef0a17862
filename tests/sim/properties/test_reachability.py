"""P16: a node that can send but cannot be reached is shown as unreachable on all nodes, and reports it. No other is."""

from __future__ import annotations

import pytest
import sim_checks as checks
from shoal.gossip import ChangeKind, Settings
from shoal.gossip.simulator.cluster import Cluster, Network

NOBODYS = ("10.9.9.9", 7931)


def with_a_wrong_address(count, seed, *, settings=None, loss=0.0):
    """Starts a cluster whose last node advertises an address that no machine has."""
    cluster = Cluster(count, settings or Settings.lan(), seed=seed, network=Network(loss=loss))
    cluster.advertise(count - 1, NOBODYS)
    cluster.start(within=1.0)
    return cluster


def unreachable_to(cluster, subject):
    """Returns the nodes that show `subject` as unreachable."""
    node_id = cluster.machines[subject].identity.node_id
    seen = {machine.index: machine.node.member(node_id) for machine in cluster.running_machines()}
    return {index for index, member in seen.items() if member is not None and member.unreachable}


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
@pytest.mark.parametrize("count", [2, 3, 16, pytest.param(64, marks=pytest.mark.long)])
@pytest.mark.parametrize("profile", [Settings.lan, Settings.local])
def test_p16_a_node_with_a_wrong_address_is_shown_as_unreachable_by_all_within_60_s(seed, count, profile):
    cluster = with_a_wrong_address(count, seed, settings=profile())
    everybody = set(range(count))
    assert cluster.run_until(lambda: unreachable_to(cluster, count - 1) == everybody, 60.0)
    assert cluster.machines[-1].node.unreachable
    assert cluster.machines[-1].node.seen_at == cluster.machines[-1].address
    cluster.run(60.0)
    assert unreachable_to(cluster, count - 1) == everybody, "the node reports it as long as it lasts"
    assert {index for _, index, _ in cluster.reachability} == {count - 1}


def test_p16_a_node_with_a_wrong_address_is_shown_as_unreachable_by_all_despite_loss():
    cluster = with_a_wrong_address(16, 5, loss=0.1)
    assert cluster.run_until(lambda: len(unreachable_to(cluster, 15)) == 16, 60.0)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
@pytest.mark.parametrize("count", [3, 32])
def test_unreachable_node_is_marked_reachable_once_its_advertised_address_works(seed, count):
    cluster = with_a_wrong_address(count, seed)
    assert cluster.run_until(lambda: len(unreachable_to(cluster, count - 1)) == count, 60.0)
    cluster.by_address[NOBODYS] = cluster.machines[-1]
    assert cluster.run_until(lambda: not unreachable_to(cluster, count - 1), 10.0)
    assert not cluster.machines[-1].node.unreachable
    cluster.run(60.0)
    assert [unreachable for *_, unreachable in cluster.reachability] == [True, False]


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_node_behind_a_firewall_that_admits_only_acks_is_marked_unreachable_not_dead(seed):
    """From some time on, a filter lets only answers in. It forgets at once to whom the node has sent packets."""
    cluster = checks.established_cluster(16, seed)
    cluster.run(30.0)
    cluster.partitions.block(range(1, 16), [0], streams=True)

    def answers(machine, data, to):
        if to == cluster.machines[0].address and data[4] == 2:  # an ack, which the filter lets in
            cluster.call_later(0.001, cluster.inject_datagram, 0, data, machine.address)

    cluster.tap = answers
    assert cluster.run_until(lambda: len(unreachable_to(cluster, 0)) == 16, 60.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)


@pytest.mark.parametrize(
    ("count", "loss", "seconds"),
    [(2, 0.2, 600.0), pytest.param(32, 0.1, 300.0, marks=pytest.mark.big), (64, 0.2, 120.0)],
)
def test_no_node_is_marked_unreachable_because_of_packet_loss(count, loss, seconds):
    cluster = checks.established_cluster(count, 4, network=Network(loss=loss))
    cluster.run(seconds)
    assert cluster.reachability == []


def test_no_node_is_marked_unreachable_because_of_crashes_or_stalls():
    cluster = checks.established_cluster(50, 2)
    cluster.run(30.0)
    for index in range(10, 50):
        cluster.crash(index)
    for index in range(1, 5):
        cluster.stall(index, 10.0, working=5.0, until=cluster.now + 100.0)
    cluster.run(180.0)
    assert cluster.reachability == []
