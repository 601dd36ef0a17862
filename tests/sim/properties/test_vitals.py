"""Vitals: an idle small cluster relays none, yet a change spreads at once, and they never become stale."""

import pytest
import sim_checks as checks
from shoal.gossip import Settings, Vitals
from shoal.gossip.simulator.cluster import Network
from shoal.placement.nodes.node_record import STALE_AFTER_SECONDS
from sim_traffic import traffic


def sampling(count, seed, **options):
    """Returns a settled cluster whose nodes sample their `cluster.loads` every second."""
    cluster = checks.established_cluster(count, seed, **options)
    cluster.loads = [0] * count

    def sample(machine):
        vitals = Vitals(load1_centi=cluster.loads[machine.index])
        cluster.execute(machine, machine.node.set_vitals(vitals, machine.clock.local_time(cluster.now)))
        cluster.call_later(1.0, sample, machine)

    for machine in cluster.machines:
        cluster.call_later(cluster.rng.random(), sample, machine)
    cluster.run(60.0)
    return cluster


def oldest(cluster, seconds):
    """Returns the highest age of any vitals on any node during the next seconds."""
    ages = []
    for _ in range(seconds // 2):
        cluster.run(2.0)
        for machine in cluster.machines:
            members = (machine.node.member(other.identity.node_id) for other in cluster.machines)
            ages.append(machine.clock.local_time(cluster.now) - min(member.vitals_at for member in members))
    return max(ages)


def seconds_to_spread(cluster, index):
    cluster.loads[index] += 100
    began, node_id = cluster.now, cluster.machines[index].identity.node_id
    assert cluster.run_until(
        lambda: all(m.node.member(node_id).vitals.load1_centi == cluster.loads[index] for m in cluster.machines), 40.0
    )
    return cluster.now - began


def test_relaying_load_reports_adds_at_most_2_percent_traffic_in_an_idle_small_cluster():
    sent, floor = (
        sum(bytes_out for bytes_out, _, _ in traffic(sampling(16, 1, settings=settings), 60.0))
        for settings in (Settings.lan(), Settings.lan(vitals_budget=0))
    )
    assert sent <= 1.02 * floor


def test_load_change_is_still_relayed_to_16_nodes_in_a_median_of_under_5_s():
    cluster = sampling(16, 2)
    times = sorted(seconds_to_spread(cluster, index) for index in range(15))
    assert times[7] < 5.0, "without relays it takes most of a probe round of 32 s"


def one_link(cluster):
    cluster.partitions.block([0], [1])
    cluster.partitions.block([1], [0])


def one_way(cluster):
    cluster.partitions.block([0], range(1, 10))


def two_sites_with_gateways(cluster):
    cluster.partitions.block(range(5), range(15, 20))
    cluster.partitions.block(range(15, 20), range(5))


def loss(cluster):
    cluster.network = Network(loss=0.1)


@pytest.mark.parametrize(
    "fault",
    [
        *(pytest.param(each, marks=pytest.mark.long) for each in (lambda _: None, one_link, one_way)),
        two_sites_with_gateways,
        loss,
    ],
)
def test_load_reports_never_become_stale_among_20_nodes_despite_link_faults(fault):
    cluster = sampling(20, 3)
    fault(cluster)
    assert oldest(cluster, 200) < STALE_AFTER_SECONDS
