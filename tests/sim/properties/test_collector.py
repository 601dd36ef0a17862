"""P20: a cluster that shares batches has a current view, whatever happens to its collector."""

from random import Random

import pytest
from shoal.gossip.dissemination import direct_updates
from shoal.gossip.simulator.cluster import Network
from sim_checks import established_cluster
from sim_freshness import CLAIMS, BusyCluster
from sim_traffic import IDLE_BYTES, MAX_BYTES_OF_LONG_QUEUE, traffic

COUNT = 16
FAULTS = {
    "dead": lambda busy, collector: busy.power_off([collector]),
    "frozen": lambda busy, collector: busy.cluster.freeze(collector, 4),
    "slow": lambda busy, collector: busy.cluster.stall(collector, 1.5, working=0.1, until=100),
    "deaf": lambda busy, collector: busy.cluster.partitions.block(range(COUNT), [collector], streams=False),
    "mute": lambda busy, collector: busy.cluster.partitions.block([collector], range(COUNT), streams=False),
}


@pytest.fixture
def always_collected(monkeypatch):
    """Makes a small cluster behave as a large one does."""
    monkeypatch.setattr(direct_updates, "MAX_FAN_OUT_MEMBERS", 1)


def by_id(cluster):
    return [machine.index for machine in sorted(cluster.machines, key=lambda machine: machine.identity.node_id)]


@pytest.mark.usefixtures("always_collected")
@pytest.mark.parametrize("fault", FAULTS)
def test_p20_updates_still_arrive_within_3_s_when_the_aggregator_node_fails(fault):
    collector, *others = by_id(established_cluster(COUNT, 1))
    busy = BusyCluster(COUNT, 1, rate=10, owners=others)
    busy.observers.remove(collector)
    FAULTS[fault](busy, collector)
    figures = busy.measure(8)
    assert figures.p99_s <= 3
    assert figures.false_deaths == 0


@pytest.mark.usefixtures("always_collected")
def test_p20_node_falls_back_to_gossip_when_it_cannot_reach_an_aggregator_node():
    busy = BusyCluster(COUNT, 1, rate=5, owners=[0])
    busy.cluster.partitions.block([0], range(COUNT), streams=False)
    assert busy.measure(15, tail=12).longest_s <= 10


@pytest.mark.usefixtures("always_collected")
def test_p20_updates_lost_to_packet_loss_are_repaired_and_traffic_returns_to_idle():
    busy = BusyCluster(30, 1, rate=20, network=Network(loss=0.05, duplicated=0.05, reordered=0.05))
    assert busy.measure(6).p99_s <= 3
    busy.cluster.network = Network()
    busy.cluster.run(10)
    assert max(octets for octets, _, _ in traffic(busy.cluster, 20)) <= 1.2 * IDLE_BYTES


@pytest.mark.usefixtures("always_collected")
def test_p20_simultaneous_updates_of_all_nodes_reach_each_member_about_once():
    cluster, chance = established_cluster(30, 1), Random(1)
    payloads = [chance.randbytes(900) for _ in range(30)]
    for owner, payload in enumerate(payloads):
        cluster.publish_directly(owner, payload)
    cluster.run(3)
    for observer in range(30):
        assert [cluster.section_seen_by(observer, owner, CLAIMS).payload for owner in range(30)] == payloads
    assert sum(machine.bytes_out for machine in cluster.machines) <= 1.5 * 30 * 30 * 900


@pytest.mark.long
def test_p20_sustained_backlog_at_the_aggregator_node_triggers_no_tcp_syncs():
    busy = BusyCluster(30, 1, rate=150)
    busy.cluster.run(busy.cluster.settings.sync_interval + 2)
    assert max(streams for _, _, streams in traffic(busy.cluster, 3)) == 0


@pytest.mark.big
def test_p20_updates_reach_600_nodes_within_3_s_despite_packet_loss_and_dead_aggregators():
    busy = BusyCluster(600, 1, rate=20, network=Network(loss=0.05))
    busy.cluster.call_later(2, busy.power_off, by_id(busy.cluster)[:12])
    figures = busy.measure(8, tail=4)
    assert figures.p99_s <= 3
    assert figures.most_bytes_s <= MAX_BYTES_OF_LONG_QUEUE
    assert figures.false_deaths == 0
