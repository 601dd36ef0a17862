"""P19: a change of claims reaches every node soon, within the bounds of P6, and also when something is in the way."""

from random import Random

import pytest
import sim_checks as checks
from shoal.gossip import ChangeKind
from shoal.gossip.simulator.cluster import Network
from sim_freshness import CLAIMS, BusyCluster
from sim_traffic import IDLE_BYTES, MAX_BYTES, traffic

LOSSY = Network(loss=0.05)


def held_everywhere(cluster, owner, payload):
    sections = (cluster.section_seen_by(machine.index, owner, CLAIMS) for machine in cluster.running_machines())
    return all(section is not None and section.payload == payload for section in sections)


@pytest.mark.parametrize(
    "count", [20, pytest.param(100, marks=pytest.mark.long), pytest.param(300, marks=pytest.mark.big)]
)
def test_p19_claim_updates_arrive_within_5_s_despite_loss_and_node_failures(count):
    busy = BusyCluster(count, 1, rate=20, network=LOSSY)
    busy.cluster.run(5)
    busy.cluster.call_later(5, busy.power_off, range(count // 20))
    figures = busy.measure(40 if count > 100 else 20)
    assert figures.median_s <= 0.5
    assert figures.p99_s <= 5
    assert figures.mean_bytes_s <= 12_000
    assert figures.false_deaths == 0


def test_p19_update_of_one_of_48_actors_spreads_at_once_as_a_small_delta():
    busy = BusyCluster(12, 1, rate=5, owners=range(3), actors=48)
    busy.cluster.run(6)
    figures = busy.measure(6)
    assert figures.median_s <= 0.05
    assert figures.mean_bytes_s <= 2000


def test_p19_very_busy_node_stays_within_its_traffic_budget_and_causes_no_suspicion():
    busy = BusyCluster(100, 1, rate=200, owners=[0])
    busy.cluster.run(5)
    figures = busy.measure(15)
    assert figures.most_bytes_s <= MAX_BYTES * 0.6
    assert figures.longest_s <= 3
    assert busy.cluster.changes_of_kind(ChangeKind.SUSPECTED) == []


@pytest.mark.parametrize("count", [30, pytest.param(200, marks=pytest.mark.big)])
def test_p19_traffic_stays_bounded_when_all_nodes_publish_updates_constantly(count):
    busy = BusyCluster(count, 1, rate=5 * count)
    busy.cluster.run(count / 20)
    figures = busy.measure(count / 4, tail=count / 10)
    assert figures.packets_s <= 48
    assert figures.most_bytes_s <= MAX_BYTES * 0.6
    assert figures.longest_s <= count / 40 + 1
    assert busy.cluster.changes_of_kind(ChangeKind.SUSPECTED) == []


def test_p19_a_lost_last_update_is_repaired_and_the_traffic_returns_to_idle():
    cluster = checks.established_cluster(30, 1, record=bytes(440))
    cluster.run(5)
    cluster.partitions.block([0], range(10, 20))
    cluster.publish_directly(0, b"last")
    cluster.run(0.01)
    cluster.heal()
    assert not held_everywhere(cluster, 0, b"last")
    assert cluster.run_until(lambda: held_everywhere(cluster, 0, b"last"), 3)
    cluster.run(10)
    assert max(octets for octets, _, _ in traffic(cluster, 20)) <= 1.2 * IDLE_BYTES


def cut_one_pair(cuts):
    cuts.block([0], [1])
    cuts.block([1], [0])


def block_udp_of_the_owner(cuts):
    cuts.block([0], range(12), streams=False)
    cuts.block(range(12), [0], streams=False)


def block_all_udp(cuts):
    cuts.block(range(12), range(12), streams=False)


@pytest.mark.parametrize(("fault", "seconds"), [(cut_one_pair, 3), (block_udp_of_the_owner, 10), (block_all_udp, 15)])
def test_p19_updates_of_a_busy_node_arrive_although_a_link_or_udp_is_blocked(fault, seconds):
    busy = BusyCluster(12, 1, rate=5, owners=[0])
    fault(busy.cluster.partitions)
    figures = busy.measure(40, tail=2 * seconds)
    assert figures.longest_s <= seconds
    assert figures.false_deaths == 0


def test_p19_constantly_changing_data_larger_than_a_packet_reaches_every_node():
    cluster, chance = checks.established_cluster(12, 1), Random(1)
    for _ in range(25):
        cluster.publish_directly(0, last := chance.randbytes(3000))
        cluster.run(0.2)
    assert all(cluster.section_seen_by(observer, 0, CLAIMS).version > 10 for observer in range(12))
    assert cluster.run_until(lambda: held_everywhere(cluster, 0, last), 4)
    cluster.publish_directly(0, b"small again")
    assert cluster.run_until(lambda: held_everywhere(cluster, 0, b"small again"), 0.2)


def test_p19_updates_made_during_a_partition_arrive_after_the_partition_heals():
    cluster = checks.established_cluster(12, 1)
    cluster.partition(range(6), range(6, 12))
    cluster.run(60)
    cluster.publish_directly(0, b"left")
    cluster.publish_directly(11, b"right")
    cluster.run(10)
    cluster.heal()
    assert cluster.run_until(
        lambda: held_everywhere(cluster, 0, b"left") and held_everywhere(cluster, 11, b"right"), 30
    )


def test_p19_first_update_after_a_restart_supersedes_higher_versions_of_the_previous_run():
    cluster = checks.established_cluster(12, 1)
    cluster.seeds = [1]
    for number in range(5):
        cluster.publish_directly(0, b"before %d" % number)
        cluster.run(0.3)
    cluster.crash(0)
    cluster.restart(0)
    assert cluster.run_until(lambda: cluster.machines[0].node.alive == 12, 5)
    cluster.publish_directly(0, b"after")
    assert cluster.run_until(lambda: held_everywhere(cluster, 0, b"after"), 0.2)
