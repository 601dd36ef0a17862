"""Transient nodes leave nothing behind, and one that was only cut off returns."""

import pytest
from shoal.gossip import ChangeKind, Settings, State
from shoal.gossip.membership import transient_members
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.values.member import TRANSIENT_MARK, SectionKind


def lasting(count):
    cluster = Cluster(count, Settings.lan(), seed=1)
    cluster.start()
    cluster.run(3)
    return cluster


def start_transient(cluster, seconds=3):
    index = cluster.add().index
    cluster.publish(index, TRANSIENT_MARK, SectionKind.TRANSIENT)
    cluster.publish(index, b"its record")
    cluster.start([index])
    cluster.run(seconds)
    return index


@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize("end", ["leave", "crash", "power_off"])
def test_all_members_forget_an_ephemeral_node_soon_after_it_leaves_or_dies(count, end):
    cluster = lasting(count)
    program = start_transient(cluster)
    getattr(cluster, end)(program)
    cluster.run(40)
    ended = cluster.first_seen_times(ChangeKind.LEFT if end == "leave" else ChangeKind.FAILED, program)
    dropped = cluster.first_seen_times(ChangeKind.FORGOTTEN, program)
    for machine in cluster.machines[:count]:
        assert 0 < dropped[machine.index] - ended[machine.index] < 8
        assert not machine.node.isolated
        assert not machine.node.forgotten()
        assert cluster.machines[program].address not in machine.node.snapshot()


def test_node_considers_itself_cut_off_as_long_as_a_permanent_peer_is_unreachable():
    cluster = lasting(2)
    cluster.partition([0], [1, start_transient(cluster)])
    cluster.run(120)
    assert cluster.machines[0].node.isolated
    assert (cluster.state_seen_by(0, 1), cluster.state_seen_by(0, 2)) == (State.DEAD, None)


@pytest.mark.parametrize("seconds", [90, 4000])
@pytest.mark.parametrize("has_seed", [True, False])
def test_ephemeral_node_rejoins_with_its_metadata_after_a_partition(seconds, has_seed):
    cluster = lasting(1)
    one, other = start_transient(cluster), start_transient(cluster)
    if not has_seed:
        cluster.leave(0)
        cluster.run(5)
    cluster.partition([0, one], [other])
    cluster.run(seconds)
    assert cluster.state_seen_by(one, other) is None
    cluster.heal()
    cluster.run(60)
    assert cluster.is_converged()
    assert cluster.section_seen_by(one, other).payload == cluster.section_seen_by(other, one).payload == b"its record"


def test_dead_node_is_not_forgotten_early_because_of_a_forged_ephemeral_flag():
    cluster = lasting(2)
    cluster.publish(1, b"", SectionKind.TRANSIENT)  # the answer of a node to a section that it never published
    cluster.run(3)
    cluster.crash(1)
    cluster.run(60)
    assert cluster.state_seen_by(0, 1) is State.DEAD


@pytest.mark.parametrize(
    ("runs", "limit"), [(80, 16), pytest.param(1000, transient_members.MAX_TOMBSTONES, marks=pytest.mark.big)]
)
def test_member_table_stays_bounded_when_many_ephemeral_nodes_come_and_go(runs, limit, monkeypatch):
    monkeypatch.setattr(transient_members, "MAX_TOMBSTONES", limit)
    cluster = lasting(3)
    for run in range(runs):
        (cluster.leave if run % 10 else cluster.crash)(start_transient(cluster, 1))
    cluster.run(60)
    for machine in cluster.machines[:3]:
        assert len(list(machine.node.members())) == 3
        assert len(machine.node.snapshot()) == 2
        assert len(machine.node._core.table) <= 3 + limit
        assert not machine.node.queued
