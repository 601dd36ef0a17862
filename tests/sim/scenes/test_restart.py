"""Nodes that return quickly, peers that leave, and seeds that never answer."""

import pytest
from shoal.gossip import ChangeKind, Settings, State
from shoal.gossip.simulator.cluster import Cluster, Network


@pytest.mark.parametrize("count", [2, 3, 5])
def test_a_quick_restart_is_not_suspected_for_the_silence_of_the_run_before(count):
    for seed in range(40):
        cluster = Cluster(count, Settings.lan(), seed=seed)
        cluster.start(within=1.0)
        cluster.run(6.0)
        cluster.crash(1)
        cluster.run(0.5)
        cluster.restart(1)
        back = cluster.now
        cluster.run(4.0)
        returned = cluster.machines[1].identity.node_id
        late = [shown_change for shown_change in cluster.of(ChangeKind.SUSPECTED) if shown_change.at > back + 0.05]
        assert not [shown_change for shown_change in late if shown_change.subject == returned], f"seed {seed}"


def test_the_last_node_after_a_leave_is_not_isolated():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.start(within=1.0)
    cluster.run(5.0)
    cluster.leave(1)
    cluster.run(60.0)
    assert not cluster.machines[0].node.isolated


@pytest.mark.parametrize("loss", [pytest.param(0.0, marks=pytest.mark.big), 0.1])
def test_of_many_that_leave_at_once_all_are_known_to_have_left(loss):
    for seed in range(20):
        cluster = Cluster(20, Settings.local(), seed=seed, network=Network(loss=loss))
        cluster.start(within=1.0)
        cluster.run(12.0)
        for index in range(1, 20):
            cluster.after(0.3 * cluster.rng.random(), cluster.leave, index)
        cluster.run(4.0)
        assert {cluster.shown(0, index) for index in range(1, 20)} == {State.LEFT}, f"seed {seed}"


def test_the_last_node_after_a_crash_of_the_other_machine_is_isolated_first():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.start(within=1.0)
    cluster.run(5.0)
    cluster.power_off(1)
    assert cluster.run_until(lambda: cluster.machines[0].node.isolated, 10.0)


def test_a_join_that_does_not_succeed_is_noted_again_and_again():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.crash(0)
    cluster.start([1])
    cluster.run(300.0)
    assert 3 <= cluster.notes["join.failed"] <= 10


@pytest.mark.parametrize("first_pings_lost", [False, True])
def test_a_clone_that_joins_its_lone_original_ends_with_another_id(first_pings_lost):
    cluster = Cluster(1, Settings.lan(), seed=0)
    cluster.start()
    cluster.run(20.0)
    cluster.start([cluster.clone(0).index])
    if first_pings_lost:
        cluster.cuts.block([0], [1], streams=False)
        core = cluster.machines[0].node._core
        assert cluster.run_until(lambda: core.checking_identity, 5.0), "the identity check begins"
        cluster.heal()
    cluster.run(30.0)
    assert [machine.node.alive for machine in cluster.machines] == [2, 2]
