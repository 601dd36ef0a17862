"""Problems of other clusters that were reported publicly: stalls, pauses, cuts, restarts and leaves.

Each test is named after the report.
"""

from __future__ import annotations

import pytest
import sim_checks as checks
import sim_churn as churn
import sim_scenes as scenes
from shoal.gossip import ChangeKind, Settings, State
from shoal.gossip.simulator.cluster import Network


@pytest.mark.parametrize("noticed", [pytest.param(True, marks=pytest.mark.long), False])
@pytest.mark.parametrize("seed", range(1))
def test_consul_1212_alertmanager_1909_no_healthy_node_is_declared_dead_when_4_of_64_nodes_stall(seed, noticed):
    checks.stalls_make_no_node_dead(seed, count=64, stalled=4, seconds=90.0, noticed=noticed)


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
def test_serf_216_a_node_whose_udp_is_blocked_stays_alive_and_is_flagged_udp_broken(seed):
    cluster = checks.established_cluster(12, seed)
    cluster.run(5.0)
    cluster.partitions.block(range(12), [4], streams=False)
    # Each other node finds out by its own probes: at most 2N - 1 periods until its next probe, and three periods.
    periods = 2 * 12 - 1 + 3
    cluster.run(periods)
    assert set(cluster.first_seen_times(ChangeKind.UDP_BROKEN, 4)) == set(range(12)) - {4}
    at = min(cluster.first_seen_times(ChangeKind.UDP_BROKEN, 4).values()) - 5.0
    assert at <= 3.0
    cluster.run(120.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)
    assert all(cluster.state_seen_by(observer, 4) is State.ALIVE for observer in range(12) if observer != 4)
    cluster.heal()
    cluster.run(periods)
    assert len(cluster.first_seen_times(ChangeKind.UDP_WORKS, 4)) == 11
    assert not any(m.udp_broken for machine in cluster.machines for m in machine.node.members())


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
def test_consul_733_peers_see_a_quick_restart_at_a_new_address_as_one_event(seed):
    assert scenes.restart_is_one_replacement(seed, count=64) <= 1.2


@pytest.mark.parametrize("seed", checks.seeds(1, big=6))
def test_antrea_4491_a_node_that_is_cut_off_for_60_s_is_declared_dead_and_rejoins(seed):
    cluster = checks.established_cluster(16, seed)
    cluster.run(5.0)
    cluster.partition([i for i in range(16) if i != 9])
    cluster.run(60.0)
    assert cluster.state_seen_by(0, 9) is State.DEAD
    cluster.heal()
    back = cluster.run_until(lambda: checks.is_fully_connected(cluster), 2 * cluster.settings.retry_interval)
    assert back, checks.stale_member_pairs(cluster)


def test_memberlist_222_foca_15_cluster_reunites_after_a_partition_of_10_minutes():
    checks.partition_heals(7, count=20)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_ringpop_37_peers_recognise_a_restart_even_if_the_nodes_clock_went_back_a_day(seed):
    cluster = checks.established_cluster(12, seed)
    cluster.run(5.0)
    before = cluster.machines[3].identity.generation
    cluster.set_wall_clock_error(3, -86400.0)
    cluster.crash(3)
    cluster.run(0.5)
    cluster.restart(3)
    cluster.run(10.0)
    assert cluster.machines[3].identity.generation > before
    assert checks.is_fully_connected(cluster)
    assert len(cluster.first_seen_times(ChangeKind.REPLACED, 3)) == 11


@pytest.mark.parametrize("order", [(0.0, 0.05), (0.05, 0.0)])
def test_consul_7960_gossip_stops_after_a_node_is_reported_twice_as_having_left(order):
    cluster = checks.established_cluster(100, 1)
    cluster.run(3.0)
    sender = scenes.own_status_of(cluster, 5)
    left = sender._replace(rank=scenes.Rank.LEFT)
    cluster.call_later(order[0], cluster.leave, 5)
    cluster.call_later(order[1], scenes.inject, cluster, 50, 9, left)
    cluster.run(30.0)
    assert [len(m.node._parts.broadcaster) for m in cluster.running_machines()] == [0] * len(cluster.running_machines())
    assert {cluster.state_seen_by(m.index, 5) for m in cluster.running_machines() if m.index != 5} == {State.LEFT}
    assert not cluster.changes_of_kind(ChangeKind.FAILED)


@pytest.mark.parametrize("seed", range(1))
def test_serf_78_node_rejoins_with_bounded_state_after_being_cut_off_for_an_hour_of_churn(seed):
    settings = Settings.lan(probe_interval=5.0, probe_timeout=1.0, gossip_tick=1.0, sync_interval=60.0)
    cluster = checks.established_cluster(10, seed, settings=settings)
    cluster.seeds = [0]
    cluster.run(30.0)
    before = churn.sizes(cluster.machines[7])
    cluster.partitions.block([7], range(10))
    cluster.partitions.block(range(10), [7])
    for _ in range(30):
        index = cluster.rng.randrange(1, 6)
        cluster.crash(index)
        cluster.run(60.0)
        cluster.restart(index)
        cluster.run(60.0)
    after = churn.sizes(cluster.machines[7])
    assert all(size <= max(2 * before.get(what, 0), 32) for what, size in after.items()), after
    assert cluster.machines[7].node.isolated
    cluster.heal()
    assert cluster.run_until(lambda: checks.is_fully_connected(cluster), 120.0), checks.stale_member_pairs(cluster)


def test_consul_3706_a_leave_spreads_despite_10_percent_loss():
    checks.leave_is_known(5, count=200, loss=0.1)


@pytest.mark.parametrize(
    ("fast", "stop"), [(1.0, "freeze"), *(pytest.param(fast, "suspend", marks=pytest.mark.long) for fast in (1.0, 3.0))]
)
@pytest.mark.parametrize("seed", range(1))
def test_consul_1440_a_reaped_node_never_comes_back(seed, fast, stop):
    day = 86400.0
    # The slow timings make a simulation of days cheap. Rows are removed and forgotten as in every profile.
    settings = Settings.lan(probe_interval=60.0, probe_timeout=10.0, gossip_tick=10.0, sync_interval=900.0)
    cluster = checks.established_cluster(10, seed, settings=settings)
    for index in range(10):
        cluster.set_clock_rate(index, 1.0 if index % 2 else fast)
    cluster.run(600.0)
    getattr(cluster, stop)(8, 3 * day)
    cluster.crash(4)
    cluster.run(1.5 * day)
    cluster.observed_changes.clear()
    cluster.run(1.6 * day)
    back = [
        h for h in cluster.changes_of_kind(ChangeKind.JOINED, ChangeKind.REFUTED) if cluster.index_of(h.subject) == 4
    ]
    assert not back
    assert cluster.run_until(lambda: all(m.node.alive == 9 for m in cluster.running_machines()), 7200.0)
    accused = [h for h in cluster.changes_of_kind(ChangeKind.SUSPECTED, ChangeKind.FAILED) if h.observer == 8]
    assert [h for h in accused if cluster.index_of(h.subject) != 4] == []


@pytest.mark.parametrize("restarts", [500, pytest.param(10_000, marks=pytest.mark.big)])
def test_foca_31_node_that_restarts_many_times_keeps_one_member_table_entry(restarts):
    cluster = checks.established_cluster(4, 1)
    cluster.recorded_kinds = frozenset()
    for _ in range(restarts):
        cluster.crash(2)
        cluster.restart(2, join=False)
        cluster.publish(2, b"x")
        cluster.run(0.01)
    cluster.run(30.0)
    assert [len(m.node._core.table) for m in cluster.machines] == [4] * 4
    assert checks.is_fully_connected(cluster)


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
@pytest.mark.parametrize("stop", ["freeze", "suspend"])
def test_akka_30335_node_suspects_nobody_after_being_frozen_for_30_s(seed, stop):
    cluster = checks.established_cluster(16, seed)
    cluster.run(5.0)
    getattr(cluster, stop)(6, 30.0)
    cluster.run(30.0)
    cluster.observed_changes.clear()
    # A ping reaches the node within a period. Its packets contain the refutation, which spreads in one gossip tick.
    assert cluster.run_until(lambda: checks.is_fully_connected(cluster), 2.0), checks.stale_member_pairs(cluster)
    cluster.run(60.0)
    assert not [h for h in cluster.changes_of_kind(ChangeKind.SUSPECTED, ChangeKind.FAILED) if h.observer == 6]


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
def test_serf_64_nodes_that_start_together_under_loss_converge_within_5_s(seed):
    cluster = checks.Cluster(64, Settings.lan(), seed=seed, network=Network(loss=0.1))
    cluster.start(within=0.2)
    assert cluster.run_until(cluster.is_converged, 5.0)
