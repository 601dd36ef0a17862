"""P1, P2 and P14: crashed nodes are pinged, suspected and declared dead in time, also many at once."""

from __future__ import annotations

import pytest
import sim_checks as checks
import sim_probing as probing
from shoal.gossip import ChangeKind
from shoal.gossip.simulator.cluster import Network


@pytest.mark.parametrize(("count", "runs"), [(3, 120), (10, 100), pytest.param(100, 40, marks=pytest.mark.big)])
def test_p1_crashed_node_is_soon_probed_by_a_surviving_member(count, runs):
    probing.first_ping_comes_soon(0, count=count, runs=runs)


@pytest.mark.big
def test_p1_a_crashed_node_among_1000_is_pinged_soon():
    probing.first_ping_comes_soon(0, count=1000, runs=30)


@pytest.mark.parametrize("seed", range(2))
def test_p2_each_of_n_members_is_probed_within_2n_minus_1_intervals(seed):
    probing.everybody_is_probed(seed)


@pytest.mark.parametrize("seed", range(2))
def test_p2_a_crashed_node_among_n_is_probed_or_suspected_by_all_within_2n_minus_1_intervals(seed):
    count = 16
    cluster = checks.established_cluster(count, seed)
    cluster.run(20.0)
    seen = probing.pings(cluster)
    cluster.crash(3)
    at, target = cluster.now, cluster.machines[3].identity.node_id
    cluster.run(2 * count - 1)
    probed = {sender for _, sender, whom in seen if whom == target}
    known = set(cluster.first_seen_times(ChangeKind.SUSPECTED, 3)) | set(cluster.first_seen_times(ChangeKind.FAILED, 3))
    assert probed | known >= set(range(count)) - {3}
    assert max(cluster.first_seen_times(ChangeKind.FAILED, 3).values()) - at <= 2 * count - 1


@pytest.mark.parametrize("seed", checks.seeds(1, big=6))
def test_p14_45_of_50_nodes_that_crash_at_once_are_all_declared_dead(seed):
    checks.crash_is_noticed(seed, count=50, victims=45, within=65.0)


@pytest.mark.big
def test_p14_80_of_200_nodes_that_crash_at_once_are_all_declared_dead():
    checks.crash_is_noticed(1, count=200, victims=80, within=65.0)


def test_p14_20_of_50_nodes_that_crash_at_once_are_all_declared_dead_despite_loss():
    checks.crash_is_noticed(2, count=50, victims=20, within=65.0, network=Network(loss=0.1))


@pytest.mark.big
@pytest.mark.parametrize("seed", range(10, 40))
def test_p14_45_of_50_nodes_that_crash_at_once_are_all_declared_dead_with_more_seeds(seed):
    checks.crash_is_noticed(seed, count=50, victims=45, within=65.0)


@pytest.mark.big
def test_p14_400_of_1000_nodes_that_crash_at_once_are_all_declared_dead():
    checks.crash_is_noticed(1, count=1000, victims=400, within=65.0)
