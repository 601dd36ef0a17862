"""Refused packets as evidence: which accusers count, which nodes confirm, and when the suspicion ends."""

from __future__ import annotations

import pytest
from shoal.gossip import Rank, Settings, State, Wake
from shoal.gossip.membership.suspicion import has_enough_refused_connections
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.timing import refused_suspicion_timeout

MANY = 12


@pytest.fixture
def node(kit, told):
    node = kit.node(1)
    for number in range(2, MANY + 1):
        told(node, kit.row(number), sender=number)
    return node


def wakes(effects, purpose):
    return [e for e in effects if isinstance(e, Wake) and e.token.purpose is purpose]


def shown_after(node, effects, now):
    """Fires the timers that are due by `now`. Returns the state that the node shows for member 2."""
    for wake in wakes(effects, Purpose.SUSPICION):
        if wake.after <= now:
            node.wake(wake.token, now)
    return node.member(bytes([2]) * 16).state


def test_suspect_is_declared_dead_after_3_s_if_two_nodes_find_its_port_closed(kit, told, node):
    effects = told(node, kit.row(2, Rank.SUSPECT, accusers=(3,), refused=(3,)), now=10.0)
    effects += told(node, kit.row(2, Rank.SUSPECT, accusers=(4,), refused=(4,)), now=11.0)
    assert shown_after(node, effects, 12.9) is State.SUSPECT
    (last,) = [wake for wake in wakes(effects, Purpose.SUSPICION) if wake.after == pytest.approx(2.0)]
    node.wake(last.token, 13.0)
    assert node.member(kit.id(2)).state is State.DEAD, "3 s after the first accusation"


@pytest.mark.parametrize("refused", [(), (3,)])
def test_suspicion_timeout_is_not_shortened_if_fewer_than_two_nodes_find_the_port_closed(kit, told, node, refused):
    effects = told(node, kit.row(2, Rank.SUSPECT, accusers=(3, 4), refused=refused), now=10.0)
    assert min(wake.after for wake in wakes(effects, Purpose.SUSPICION)) > 3.5


def test_refutation_discards_earlier_reports_of_a_closed_port(kit, told, node):
    effects = told(node, kit.row(2, Rank.SUSPECT, accusers=(3, 4), refused=(3, 4)), now=10.0)
    told(node, kit.row(2, incarnation=1), now=11.0)
    assert shown_after(node, effects, 13.0) is State.ALIVE
    effects = told(node, kit.row(2, Rank.SUSPECT, incarnation=1, accusers=(3, 4), refused=(3, 4)), now=12.0)
    assert shown_after(node, effects, 14.9) is State.SUSPECT, "the evidence is counted again from 0"
    assert min(wake.after for wake in wakes(effects, Purpose.SUSPICION)) == pytest.approx(3.0)


def test_closed_port_timeout_of_0_disables_fast_failure_detection(kit, told):
    node = kit.node(1, Settings.lan(refused_timeout=0.0))
    for number in range(2, MANY + 1):
        told(node, kit.row(number), sender=number)
    effects = told(node, kit.row(2, Rank.SUSPECT, accusers=(3, 4), refused=(3, 4)), now=10.0)
    assert min(wake.after for wake in wakes(effects, Purpose.SUSPICION)) > 3.5


def test_death_report_does_not_extend_the_short_timeout_of_a_suspect_with_a_closed_port(kit, told, node):
    effects = told(node, kit.row(2, Rank.SUSPECT, accusers=(3, 4), refused=(3, 4)), now=10.0)
    effects += told(node, kit.row(2, Rank.DEAD), now=12.5)
    assert shown_after(node, effects, 12.9) is State.SUSPECT
    assert shown_after(node, effects, 13.0) is State.DEAD


def test_short_timeout_of_a_suspect_with_a_closed_port_restarts_after_a_local_pause(kit, told, node):
    told(node, kit.row(2, Rank.SUSPECT, accusers=(3, 4), refused=(3, 4)), now=10.0)
    effects = node.lagged(5.0, 12.0)
    assert shown_after(node, effects, 14.9) is State.SUSPECT
    assert shown_after(node, effects, 15.0) is State.DEAD


@pytest.mark.parametrize(("settings", "seconds"), [(Settings.lan(), 3), (Settings.local(), 3), (Settings.wan(), 15)])
def test_short_timeout_of_a_suspect_with_a_closed_port_is_at_least_three_probe_intervals(settings, seconds):
    assert refused_suspicion_timeout(settings) == seconds


def test_closed_port_needs_two_witnesses_in_a_cluster_of_four_or_more(kit):
    one, two = (kit.status(2, Rank.SUSPECT, accusers=ids, refused=ids) for ids in ((3,), (3, 4)))
    assert not has_enough_refused_connections(kit.status(2, Rank.SUSPECT, accusers=(3, 4)), 2)
    assert [has_enough_refused_connections(one, alive) for alive in (2, 3, 4, 64)] == [True, True, False, False]
    assert has_enough_refused_connections(two, 4)
