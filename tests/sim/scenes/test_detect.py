"""All nodes notice crashes and declare no running node dead. The same seed gives the same run."""

from __future__ import annotations

from statistics import median

import pytest
from shoal.gossip import ChangeKind, Settings, State
from shoal.gossip.simulator import trial
from shoal.gossip.simulator.cluster import Cluster, Network


def grown(count: int, seed: int, *, loss: float = 0.0, settings: Settings | None = None) -> Cluster:
    """Returns a cluster in which all nodes know each other and nothing is queued."""
    cluster = Cluster(count, settings or Settings.lan(), seed=seed, network=Network(loss=loss))
    cluster.start(within=0.5)
    assert cluster.run_until(cluster.is_converged, 30.0), f"seed {seed}"
    cluster.run(10.0)
    return cluster


@pytest.mark.big
def test_20_crashes_among_200_nodes_at_5_percent_loss_are_detected_without_false_positives():
    report = trial.run_trial(trial.TrialParameters(nodes=200, settings=Settings.lan(), loss=0.05, crashes=20, seed=7))
    assert report.complete_after is not None
    assert len(report.last_failed) == 20
    assert report.false_failures == 0
    assert max(report.last_failed) < 25.0
    assert len(report.change_known) == 199


def test_the_same_seed_gives_the_same_run():
    def once(seed: int) -> trial.TrialReport:
        return trial.run_trial(
            trial.TrialParameters(nodes=32, settings=Settings.local(), loss=0.1, crashes=3, seed=seed)
        )

    assert once(11) == once(11)
    assert once(11) != once(12)


def test_a_crashed_node_among_64_is_declared_dead_by_all_within_14_s():
    cluster, took = grown(64, 1), []
    for victim in range(1, 8):
        at = cluster.now
        cluster.crash(victim)
        cluster.run(20.0)
        seen = cluster.first_seen_times(ChangeKind.FAILED, victim)
        assert len(seen) == 64 - victim
        took.append(max(seen.values()) - at)
    assert median(took) <= 9.0, took
    assert max(took) <= 14.0, took
    assert len(cluster.changes_of_kind(ChangeKind.FAILED)) == sum(64 - victim for victim in range(1, 8))


@pytest.mark.parametrize("seed", range(3))
def test_every_peer_sees_a_quick_restart_as_exactly_one_event(seed):
    cluster = grown(16, seed)
    cluster.observed_changes.clear()
    cluster.crash(5)
    cluster.run(0.1)
    cluster.restart(5)
    cluster.run(20.0)
    assert cluster.is_converged()
    others = [h for h in cluster.observed_changes if h.observer != 5 and h.what is not ChangeKind.VITALS]
    assert sorted((h.observer, h.what) for h in others) == [(i, ChangeKind.REPLACED) for i in range(16) if i != 5]


@pytest.mark.parametrize("seed", range(3))
def test_a_leave_is_known_everywhere_at_once_and_is_not_shown_as_failure(seed):
    cluster = grown(64, seed)
    at = cluster.now
    cluster.leave(5)
    cluster.run(30.0)
    seen = cluster.first_seen_times(ChangeKind.LEFT, 5)
    assert len(seen) >= 63
    assert max(moment for observer, moment in seen.items() if observer != 5) - at <= 1.0, f"seed {seed}"
    assert not cluster.changes_of_kind(ChangeKind.FAILED, ChangeKind.SUSPECTED)


@pytest.mark.parametrize("seed", range(3))
def test_no_node_is_declared_dead_after_a_pause_of_three_seconds(seed):
    cluster = grown(32, seed, settings=Settings.local())
    cluster.freeze(5, 3.0)
    cluster.run(30.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED), f"seed {seed}"
    assert cluster.is_converged()


@pytest.mark.parametrize("seed", range(2))
def test_halves_of_a_partition_declare_each_other_dead_and_merge_when_it_heals(seed):
    cluster = grown(16, seed)
    cluster.partition(range(8), range(8, 16))
    cluster.run(60.0)
    assert {cluster.state_seen_by(one, other) for one in range(8) for other in range(8, 16)} == {State.DEAD}
    assert {cluster.state_seen_by(one, other) for one in range(8) for other in range(8)} == {State.ALIVE}
    cluster.heal()
    assert cluster.run_until(cluster.is_converged, 30.0), f"seed {seed}"


@pytest.mark.parametrize("loss", [0.05, 0.2])
def test_no_node_is_declared_dead_because_of_packet_loss_alone(loss):
    cluster = grown(32, 4, loss=loss)
    cluster.run(120.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)


@pytest.mark.big
def test_10_crashes_among_1000_nodes_at_5_percent_loss_are_detected_without_false_positives():
    report = trial.run_trial(trial.TrialParameters(nodes=1000, settings=Settings.lan(), loss=0.05, crashes=10, seed=7))
    assert len(report.last_failed) == 10
    assert report.false_failures == 0
