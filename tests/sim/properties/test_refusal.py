"""P15: a killed agent is dead soon, because its machine refuses packets. Refusals never make a running node dead."""

from __future__ import annotations

import statistics

import pytest
import sim_checks as checks
import sim_refusal as refusal
from shoal.gossip import ChangeKind, Settings
from shoal.gossip.simulator.cluster import Network


@pytest.mark.long
def test_p15_a_killed_agent_is_declared_dead_by_all_within_6_s():
    times = [each for seed in range(5) for each in refusal.crash_times(seed)]
    assert statistics.median(last for _, last in times) <= 4.5
    assert max(last for _, last in times) <= 6.0


def test_p15_killed_agent_gets_the_normal_suspicion_timeout_if_fast_icmp_detection_is_off():
    times = refusal.crash_times(1, settings=Settings.lan(refused_timeout=0.0))
    assert min(last - first for first, last in times) > 5.0


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_silent_machine_is_declared_dead_only_after_the_full_suspicion_timeout(seed):
    refusal.silent_machine_gets_the_full_suspicion(seed)


@pytest.mark.parametrize("seed", checks.seeds(1, big=4))
@pytest.mark.parametrize("away", [0.3, 1.0, 2.0])
def test_p15_an_agent_that_is_back_within_2_s_is_never_shown_dead(seed, away):
    refusal.restarted_agent_is_never_dead(seed, away=away)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
@pytest.mark.parametrize("count", [8, 32, pytest.param(64, marks=pytest.mark.long)])
@pytest.mark.parametrize("share", [0.0, 0.25, 1.0], ids=["one peer", "a quarter", "all"])
def test_p15_no_node_is_declared_dead_when_firewalls_reject_incoming_packets(seed, count, share):
    refusal.filters_make_no_node_dead(seed, count=count, share=share, seconds=150.0)


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
@pytest.mark.parametrize("share", [0.0, 0.25], ids=["one peer", "a quarter"])
@pytest.mark.parametrize("tracking", [True, False])
def test_p15_no_node_is_declared_dead_when_firewalls_reject_packets_in_both_directions(seed, share, tracking):
    refusal.filters_make_no_node_dead(seed, count=32, share=share, both=True, tracking=tracking, seconds=200.0)


@pytest.mark.parametrize("closed", [True, False])
def test_p15_forged_icmp_errors_do_not_mislead_failure_detection(closed):
    """Every machine gets a forged ICMP message about each member ten times a second.

    Packet loss makes some probes fail.
    """
    cluster = checks.established_cluster(16, 3, network=Network(loss=0.1))
    cluster.run(5.0)
    addresses = [machine.address for machine in cluster.machines]

    def forge():
        for index in range(16):
            for address in addresses:
                cluster.deliver_icmp(index, address, closed=closed)
        cluster.call_later(0.1, forge)

    forge()
    cluster.run(60.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)
    cluster.crash(4)
    assert cluster.run_until(lambda: len(cluster.first_seen_times(ChangeKind.FAILED, 4)) == 15, 30.0)


@pytest.mark.parametrize("loss", [pytest.param(0.05, marks=pytest.mark.long), 0.1])
def test_p15_no_node_is_declared_dead_under_packet_loss_with_fast_icmp_detection_enabled(loss):
    checks.loss_makes_no_node_dead(7, seconds=300.0, loss=loss)


@pytest.mark.big
def test_p15_none_of_1000_nodes_is_declared_dead_in_10_minutes_at_10_percent_loss():
    cluster = checks.established_cluster(1000, 15, network=Network(loss=0.1))
    cluster.run(600.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)
