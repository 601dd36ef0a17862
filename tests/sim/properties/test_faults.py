"""P8 to P11 and P13: stalls, wrong clocks, a day of churn, restarts of all nodes, partitions."""

from __future__ import annotations

import pytest
import sim_checks as checks
import sim_churn as churn
from shoal.gossip import Settings


@pytest.mark.parametrize("count", [32, pytest.param(64, marks=pytest.mark.big)])
def test_p8_no_healthy_node_is_declared_dead_while_a_quarter_stalls_for_up_to_10_s(count):
    checks.stalls_make_no_node_dead(0, count=count, stalled=count // 4, seconds=90.0)


@pytest.mark.long
@pytest.mark.parametrize("seed", checks.seeds(1, big=2))
def test_p8_no_healthy_node_is_declared_dead_while_a_quarter_reads_packets_up_to_10_s_late(seed):
    checks.stalls_make_no_node_dead(seed, noticed=False)


@pytest.mark.long
@pytest.mark.parametrize("seed", checks.seeds(1, big=2))
def test_p8_no_healthy_node_is_declared_dead_while_a_quarter_stalls_with_the_local_profile(seed):
    checks.stalls_make_no_node_dead(seed, count=32, stalled=8, settings=Settings.local())


@pytest.mark.big
@pytest.mark.parametrize("noticed", [True, False])
def test_p8_no_healthy_node_is_declared_dead_while_100_of_400_keep_stalling_for_five_minutes(noticed):
    checks.stalls_make_no_node_dead(1, count=400, stalled=100, seconds=300.0, noticed=noticed)


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
def test_p9_clock_errors_and_pauses_cause_no_false_death_reports(seed):
    checks.pauses_and_wrong_clocks_are_harmless(seed)


@pytest.mark.long
def test_p10_a_nodes_state_does_not_grow_in_a_day_of_churn():
    churn.stays_flat(0)


@pytest.mark.big
def test_p10_a_nodes_state_does_not_grow_in_a_day_of_churn_with_the_lan_profile():
    churn.stays_flat(3, settings=Settings.lan(reap_after=1800.0, forget_after=7200.0))


def test_p11_100_nodes_that_all_restart_within_5_s_converge():
    checks.all_restart(0)


@pytest.mark.big
@pytest.mark.parametrize("seed", range(2))
def test_p11_500_nodes_that_all_restart_within_5_s_converge(seed):
    checks.all_restart(seed, count=500)


def test_p13_cluster_reunites_after_a_partition_of_10_minutes():
    checks.partition_heals(0)


@pytest.mark.big
def test_p13_cluster_of_500_nodes_reunites_after_a_partition_of_10_minutes():
    checks.partition_heals(1, count=500)
