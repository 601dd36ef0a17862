"""Nodes that return quickly, peers that leave, and seeds that never answer."""

import pytest
from shoal.gossip import ChangeKind, Settings, State
from shoal.gossip.simulator.cluster import Cluster, Network
from shoal.gossip.values.member import SectionKind


@pytest.mark.parametrize("count", [2, 3, 5])
def test_probe_that_failed_before_a_node_restarted_does_not_make_the_node_a_suspect(count):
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
        late = [
            shown_change
            for shown_change in cluster.changes_of_kind(ChangeKind.SUSPECTED)
            if shown_change.at > back + 0.05
        ]
        assert not [shown_change for shown_change in late if shown_change.subject == returned], f"seed {seed}"


OUTLIVING = {SectionKind.RUNTIMES, SectionKind.SCHEDULE, SectionKind.CLAIMS}


def restarted_with(kinds, seed, *, is_cut_off=False):
    """Restarts node 1 of four while node 3 is deaf for a second. Returns the cluster, and what node 3 shows of it."""
    cluster = Cluster(4, Settings.lan(), seed=seed)
    cluster.start(within=1.0)
    cluster.run(2.0)
    for kind in (SectionKind.RECORD, *OUTLIVING):
        cluster.publish(1, b"first run", kind)
    cluster.run(4.0)
    cluster.crash(1)
    cluster.partitions.block_inbound([3])
    cluster.restart(1)
    for kind in (SectionKind.RECORD, *kinds):
        cluster.publish(1, b"second run", kind)
    cluster.run(1.0)
    cluster.heal()
    if is_cut_off:
        cluster.partitions.block([1], [3])

    def shown():
        member = cluster.machines[3].node.member(cluster.machines[1].identity.node_id)
        current = {kind for kind, section in member.sections.items() if section.generation == member.generation}
        return OUTLIVING & {*current, *member.awaited}

    return cluster, shown


def test_peers_keep_a_restarted_nodes_metadata_visible_until_the_new_version_arrives():
    for seed in range(60):
        cluster, shown = restarted_with(OUTLIVING, seed)
        assert not cluster.run_until(lambda shown=shown: shown() != OUTLIVING, 15.0), f"seed {seed}"
        assert {cluster.section_seen_by(3, 1, kind).payload for kind in OUTLIVING} == {b"second run"}, f"seed {seed}"


@pytest.mark.parametrize(("is_cut_off", "seconds"), [(False, 15.0), (True, 45.0)])
def test_peers_drop_data_that_a_restarted_node_no_longer_publishes(is_cut_off, seconds):
    for seed in range(10):
        cluster, shown = restarted_with((), seed, is_cut_off=is_cut_off)
        assert cluster.run_until(lambda shown=shown: not shown(), seconds), f"seed {seed}"


def test_last_node_does_not_consider_itself_cut_off_after_its_only_peer_leaves_gracefully():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.start(within=1.0)
    cluster.run(5.0)
    cluster.leave(1)
    cluster.run(60.0)
    assert not cluster.machines[0].node.isolated


@pytest.mark.parametrize("loss", [pytest.param(0.0, marks=pytest.mark.big), 0.1])
def test_all_19_nodes_that_leave_simultaneously_are_shown_as_left(loss):
    for seed in range(20):
        cluster = Cluster(20, Settings.local(), seed=seed, network=Network(loss=loss))
        cluster.start(within=1.0)
        cluster.run(12.0)
        for index in range(1, 20):
            cluster.call_later(0.3 * cluster.rng.random(), cluster.leave, index)
        cluster.run(4.0)
        assert {cluster.state_seen_by(0, index) for index in range(1, 20)} == {State.LEFT}, f"seed {seed}"


def test_node_considers_itself_cut_off_when_its_only_peer_loses_power():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.start(within=1.0)
    cluster.run(5.0)
    cluster.power_off(1)
    assert cluster.run_until(lambda: cluster.machines[0].node.isolated, 10.0)


def test_a_join_that_keeps_failing_is_logged_repeatedly():
    cluster = Cluster(2, Settings.lan(), seed=1)
    cluster.crash(0)
    cluster.start([1])
    cluster.run(300.0)
    assert 3 <= cluster.log_counts["join.failed"] <= 10


@pytest.mark.parametrize("first_pings_lost", [False, True])
def test_clone_of_a_single_node_joins_the_original_as_a_second_member(first_pings_lost):
    cluster = Cluster(1, Settings.lan(), seed=0)
    cluster.start()
    cluster.run(20.0)
    cluster.start([cluster.clone(0).index])
    if first_pings_lost:
        cluster.partitions.block([0], [1], streams=False)
        core = cluster.machines[0].node._core
        assert cluster.run_until(lambda: core.is_checking_identity, 5.0), "the identity check begins"
        cluster.heal()
    cluster.run(30.0)
    assert [machine.node.alive for machine in cluster.machines] == [2, 2]
