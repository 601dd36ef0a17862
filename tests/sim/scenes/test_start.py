"""Many nodes that start at the same time know each other within seconds. Each case names its seed."""

from __future__ import annotations

import pytest
import sim_checks as checks
from shoal.gossip import SectionKind, Settings, State
from shoal.gossip.simulator.cluster import Cluster, Network


def started(count: int, seed: int, *, loss: float = 0.0, within: float = 0.5) -> Cluster:
    cluster = Cluster(count, Settings.lan(), seed=seed, network=Network(loss=loss))
    for machine in cluster.machines:
        machine.node.publish(SectionKind.RECORD, bytes([machine.index % 256]) * 440, 0.0)
    cluster.start(within=within)
    return cluster


def records(cluster: Cluster) -> int:
    return sum(SectionKind.RECORD in m.sections for machine in cluster.machines for m in machine.node.members())


@pytest.mark.parametrize("seed", checks.seeds(3, big=10))
def test_64_nodes_that_start_together_converge_within_3500_ms(seed):
    cluster = started(64, seed)
    assert cluster.run_until(cluster.is_converged, 3.5), f"seed {seed}: {[m.node.alive for m in cluster.machines]}"
    assert cluster.run_until(lambda: records(cluster) == 64 * 64, 3.5 - cluster.now + 1.0), f"seed {seed}"


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_128_nodes_that_start_together_under_loss_converge_within_ten_seconds(seed):
    cluster = started(128, seed, loss=0.05)
    assert cluster.run_until(cluster.is_converged, 10.5), f"seed {seed}: {[m.node.alive for m in cluster.machines]}"


@pytest.mark.parametrize("seed", range(3))
def test_an_idle_cluster_starts_no_syncs_and_stays_within_its_traffic_budget(seed):
    cluster = started(32, seed)
    cluster.run(60.0)
    machines = cluster.machines
    assert len({machine.node._core.table.hash for machine in machines}) == 1
    syncs = sum(machine.node.counters["syncs asked"] for machine in machines)
    sent = [(machine.bytes_out, machine.packets_out) for machine in machines]
    cluster.run(60.0)
    assert sum(machine.node.counters["syncs asked"] for machine in machines) == syncs
    octets = sum(m.bytes_out - before for m, (before, _) in zip(machines, sent, strict=True))
    packets = sum(m.packets_out - before for m, (_, before) in zip(machines, sent, strict=True))
    assert octets / 32 / 60 <= 221
    assert packets / 32 / 60 <= 2.05


def test_seeds_that_come_up_late_are_found():
    cluster = Cluster(8, Settings.lan(), seed=5)
    cluster.start(range(1, 8))
    cluster.run(20.0)
    cluster.start([0])
    assert cluster.run_until(cluster.is_converged, 20.0)


def test_cluster_converges_without_seeds_after_all_nodes_crash_and_restart():
    cluster = started(8, 3)
    assert cluster.run_until(cluster.is_converged, 5.0)
    cluster.seeds = []
    for machine in cluster.machines:
        cluster.crash(machine.index)
    cluster.run(5.0)
    for machine in cluster.machines:
        cluster.restart(machine.index)
    assert cluster.run_until(cluster.is_converged, 15.0)


@pytest.mark.big
def test_1000_nodes_that_start_together_under_loss_converge_within_30_seconds():
    cluster = started(1000, 1, loss=0.05)
    assert cluster.run_until(cluster.is_converged, 30.0), sorted(m.node.alive for m in cluster.machines)[:10]


@pytest.mark.parametrize("after_ms", [0.1, 0.3, 0.6, 1, 1.5, 2, 3, 5, 10, 50])
def test_a_node_that_leaves_in_the_middle_of_its_join_is_not_taken_for_dead(after_ms):
    cluster = Cluster(4, Settings.lan(), seed=1)
    cluster.start(range(3))
    cluster.run(5.0)
    cluster.start([3])
    cluster.run(after_ms / 1000)
    cluster.leave(3)
    cluster.run(30.0)
    assert {cluster.state_seen_by(other, 3) for other in range(3)} <= {None, State.LEFT}
