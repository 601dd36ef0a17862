"""When members that have ended become tombstones, and when those are dropped. Transient members go sooner."""

import pytest
from shoal.gossip import Changed, ChangeKind, Isolation, Rank, SectionKind
from shoal.gossip.membership import transient_members
from shoal.gossip.values.member import TRANSIENT_MARK
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import SectionVersion

from ..rig import Rig

DAY = 24 * 3600
TRANSIENT = (SectionVersion(SectionKind.TRANSIENT, 1, items.section_digest(TRANSIENT_MARK)),)


@pytest.fixture
def rig(kit):
    return Rig(kit)


def reap_transients(rig, now):
    transient_members.reap_transient_members(rig.core, rig.parts.broadcaster, now)


@pytest.mark.parametrize(
    ("age", "is_shown", "is_kept"),
    [(DAY - 1, True, True), (DAY, False, True), (7 * DAY - 1, False, True), (7 * DAY, False, False)],
)
def test_a_member_that_left_is_shown_for_a_day_and_remembered_for_a_week(kit, rig, age, is_shown, is_kept):
    rig.hear_of(2, Rank.LEFT, now=100.0)
    rig.parts.member_updater.reap_gone_members(100.0 + age)
    assert (rig.node.member(kit.id(2)) is not None, rig.entry(2) is not None) == (is_shown, is_kept)


@pytest.mark.parametrize(
    ("section_versions", "age", "is_kept"),
    [((), 7 * DAY, True), ((), 7 * DAY + 1, False), (TRANSIENT, DAY - 1, True), (TRANSIENT, DAY, False)],
)
def test_node_ignores_gossip_about_a_member_that_left_before_the_retention_period(rig, section_versions, age, is_kept):
    rig.hear_of(7, Rank.LEFT, section_versions=section_versions, age=age)
    assert (rig.entry(7) is not None) is is_kept


def test_leave_report_without_an_age_gets_the_current_time(rig):
    rig.hear_of(7, Rank.LEFT, now=100.0)
    assert rig.entry(7).ended_at == 100.0


@pytest.mark.parametrize("number", [2, 7], ids=["known", "new"])
def test_node_ignores_a_time_since_death_in_gossip_about_an_alive_member(rig, number):
    rig.hear_of(number, age=2 * DAY)
    assert not rig.entry(number).is_reaped


def test_forgetting_a_member_backdates_its_departure_by_a_day(kit, rig):
    rig.parts.member_updater.forget_member(kit.id(2), 100.0)
    rig.parts.member_updater.reap_gone_members(101.0)
    assert (rig.entry(2).ended_at, rig.entry(2).has_timed_out) == (100.0 - DAY, False)


def test_long_dead_member_rejoins_normally_with_a_higher_incarnation(rig):
    rig.hear_of(7, Rank.DEAD, age=DAY)
    rig.hear_of(7, incarnation=1)
    assert (rig.changes(), rig.entry(7).is_reaped, rig.entry(7).is_tombstone) == ([ChangeKind.JOINED], False, False)


def test_node_forgets_an_ephemeral_member_five_probe_intervals_after_the_member_leaves(kit):
    rig = Rig(kit, probe_interval=2.0)
    rig.hear_of(2, Rank.LEFT, section_versions=TRANSIENT, now=100.0)
    rig.hear_of(3, Rank.LEFT, now=100.0)
    rig.clear()
    reap_transients(rig, 109.9)
    assert rig.changes() == []
    reap_transients(rig, 110.0)
    assert rig.emitted(Changed) == [Changed(kit.id(2), ChangeKind.FORGOTTEN)]
    assert (rig.next_gossip().ages, rig.entry(2).ended_at) == (((kit.id(2), DAY),), 110.0 - DAY)


def test_limit_on_departed_ephemeral_members_keeps_the_newest_and_the_possibly_partitioned(kit, monkeypatch):
    monkeypatch.setattr(transient_members, "MAX_TOMBSTONES", 2)
    rig = Rig(kit, ())
    rig.let_die(2, 1.0, section_versions=TRANSIENT)
    rig.let_die(3, 2.0, section_versions=TRANSIENT, accusers=(9,), refused=(9,))
    for number in (4, 5, 6):
        rig.hear_of(number, Rank.LEFT, section_versions=TRANSIENT, now=number)
    reap_transients(rig, 100.0)
    assert rig.core.table.gone == {kit.id(2), kit.id(6)}


@pytest.mark.parametrize("was_isolated", [False, True])
@pytest.mark.parametrize(
    ("peers", "is_alone"),
    [
        ([(Rank.DEAD, TRANSIENT)], True),
        ([(Rank.DEAD, TRANSIENT), (Rank.LEFT, ())], True),
        ([(Rank.DEAD, TRANSIENT), (Rank.DEAD, ())], False),
        ([(Rank.DEAD, TRANSIENT), (Rank.ALIVE, ())], False),
        ([(Rank.LEFT, ())], False),
    ],
)
def test_node_does_not_consider_itself_cut_off_when_only_ephemeral_peers_have_died(kit, peers, is_alone, was_isolated):
    rig = Rig(kit, ())
    for number, (rank, section_versions) in enumerate(peers, start=2):
        rig.hear_of(number, rank, section_versions=section_versions)
    rig.core.health.last_contact, rig.core.health.isolated = 0.0, was_isolated
    transient_members.end_isolation_if_alone(rig.core)
    assert (rig.core.health.seconds_since_contact(100.0) == 0) is is_alone
    assert rig.node.isolated is (was_isolated and not is_alone)
    assert (Isolation(isolated=False) in rig.emitted(Isolation)) is (was_isolated and is_alone)


def test_node_gossips_a_forget_command_before_other_updates(kit, rig):
    rig.hear_of(7)
    rig.parts.member_updater.forget_member(kit.id(2), 1.0)
    assert rig.next_gossip().rows == (kit.row(2, Rank.LEFT), kit.row(7))


@pytest.mark.parametrize(
    ("rank", "now", "age", "was_paused", "is_forgotten"),
    [
        pytest.param(Rank.LEFT, 100, DAY, False, True, id="jumps to a day"),
        pytest.param(Rank.LEFT, 100, DAY + 60, False, True, id="a minute later"),
        pytest.param(Rank.LEFT, 100, DAY - 1, False, False, id="less than a day"),
        pytest.param(Rank.LEFT, 100, DAY + 600, False, False, id="well over a day"),
        pytest.param(Rank.LEFT, DAY - 60, DAY, False, False, id="a day has really passed"),
        pytest.param(Rank.LEFT, 100, DAY, True, False, id="this node was paused"),
        pytest.param(Rank.DEAD, 100, DAY, False, False, id="the member has not left"),
    ],
)
def test_node_forgets_a_member_that_left_when_gossip_backdates_the_departure_by_a_day(
    rig, rank, now, age, was_paused, is_forgotten
):
    rig.let_die(2, 0.0)
    rig.hear_of(2, rank)
    rig.entry(2).is_unconfirmed = was_paused
    rig.hear_of(2, rank, now=now, age=age)
    assert rig.entry(2).is_forgotten is is_forgotten
