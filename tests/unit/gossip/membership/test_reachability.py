"""A node finds out that others cannot reach it: they keep suspecting it, or their pings never come."""

import pytest
from shoal.gossip import Rank, Reachability

from ..rig import Rig


@pytest.fixture
def rig(kit):
    return Rig(kit)


def check(rig, seconds):
    for now in seconds:
        rig.parts.reachability.check_for_missing_pings(float(now))


@pytest.mark.parametrize(
    ("pinged_at", "refuted_at", "reports"),
    [
        pytest.param(90, [100, 101], 0, id="two refutations"),
        pytest.param(90, [100, 101, 160], 1, id="three in a minute"),
        pytest.param(90, [100, 101, 160.5], 0, id="three in over a minute"),
        pytest.param(90, [100, 101, 102, 103], 1, id="reported once"),
        pytest.param(99, [100, 101, 111], 1, id="no ping for six intervals"),
        pytest.param(99, [100, 101, 110.5], 0, id="a recent ping"),
        pytest.param(100, [100, 101, 150], 0, id="a ping brought the first suspicion"),
    ],
)
def test_a_node_reports_itself_unreachable_after_repeated_refutations_without_receiving_a_ping(
    kit, pinged_at, refuted_at, reports
):
    rig = Rig(kit, probe_interval=2.0)
    rig.parts.reachability.on_ping(pinged_at)
    for now in refuted_at:
        rig.parts.reachability.on_refutation(now)
    assert rig.emitted(Reachability) == [Reachability(unreachable=True, seen=None)] * reports


def test_node_reports_itself_unreachable_after_20_probe_intervals_without_an_incoming_ping(kit):
    rig = Rig(kit, probe_interval=2.0)
    rig.core.record_observed_address(kit.address(66))
    check(rig, range(100, 140))
    assert not rig.node.me.unreachable
    check(rig, [140])
    assert rig.node.me.unreachable
    check(rig, [141])
    rig.parts.reachability.on_ping(142.0)
    assert not rig.node.me.unreachable
    assert [(each.unreachable, each.seen) for each in rig.emitted(Reachability)] == [
        (True, kit.address(66)),
        (False, None),
    ]


def test_unreachable_node_gossips_its_unreachability_every_five_probe_intervals(kit):
    rig = Rig(kit, probe_interval=2.0)
    gossiped_at = []
    for now in range(65):
        rig.clear()
        check(rig, [now])
        if rig.next_gossip().sections:
            gossiped_at.append(now)
    assert gossiped_at == [40, 50, 60]


def test_node_does_not_report_itself_unreachable_when_absent_peers_explain_the_missing_pings(kit):
    alone, isolated, suspecting = Rig(kit, ()), Rig(kit), Rig(kit)
    isolated.core.health.isolated = True
    suspecting.hear_of(2, Rank.SUSPECT)
    for rig in (alone, isolated, suspecting):
        check(rig, range(30))
        assert not rig.node.unreachable


@pytest.mark.parametrize(("health", "step", "is_unreachable"), [(0, 2, True), (0, 3, False), (1, 4, True)])
def test_node_does_not_report_itself_unreachable_while_its_own_timers_run_late(rig, health, step, is_unreachable):
    rig.core.health.raise_score(health)
    check(rig, range(0, 40, step))
    assert rig.node.unreachable is is_unreachable
