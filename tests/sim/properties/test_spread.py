"""P3, P4 and P12: news reaches all nodes, usually by gossip and always by a later sync."""

from __future__ import annotations

import pytest
import sim_checks as checks
from shoal.gossip import ChangeKind, SectionKind


@pytest.mark.parametrize("loss", [pytest.param(0.0, marks=pytest.mark.long), 0.1])
def test_p3_an_update_reaches_200_nodes_within_the_predicted_gossip_ticks(loss):
    checks.spread_is_quick(1, loss=loss)


@pytest.mark.big
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_p3_an_update_reaches_1000_nodes_within_seven_gossip_ticks(loss):
    assert checks.spread_is_quick(1, count=1000, loss=loss, news=20) <= 7 + (loss > 0)


@pytest.mark.big
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_p3_an_update_reaches_10000_nodes_within_nine_gossip_ticks(loss):
    assert checks.spread_is_quick(1, count=10_000, loss=loss, news=1) <= 9 + (loss > 0)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
@pytest.mark.parametrize(("count", "seconds"), [(64, 3.5), pytest.param(1000, 6.0, marks=pytest.mark.big)])
def test_published_data_too_large_for_a_packet_still_reaches_all_nodes(count, seconds, seed):
    """In a cluster that has run for some time. Soon after the start, gossip misses nodes more often."""
    cluster = checks.established_cluster(count, seed)
    cluster.run(40.0)
    cluster.publish(7, bytes(9000), SectionKind.HISTORY)
    assert cluster.run_until(lambda: len(cluster.first_seen_times(ChangeKind.SECTION, 7)) == count, seconds)


@pytest.mark.parametrize("seed", checks.seeds(4, big=30))
def test_p4_and_p7_member_tables_converge_monotonically_after_random_faults(seed):
    checks.tables_become_equal(seed)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_p4_tables_converge_after_random_faults_with_the_lan_profile(seed):
    checks.tables_become_equal(seed, settings=checks.Settings.lan(), count=24)


@pytest.mark.big
@pytest.mark.parametrize("seed", range(1000, 1600))
def test_p4_tables_converge_after_random_faults_with_more_seeds(seed):
    checks.tables_become_equal(seed)


@pytest.mark.parametrize("seed", range(1))
def test_p12_graceful_leave_reaches_the_other_nodes(seed):
    checks.leave_is_known(seed)


@pytest.mark.big
def test_p12_graceful_leave_reaches_the_other_nodes_in_a_cluster_of_1000():
    checks.leave_is_known(1, count=1000)
