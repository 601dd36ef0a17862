"""The deadline of a suspicion, what holds it back, and who is warned. With five members it lasts 4 to 24 seconds."""

import pytest
from shoal.gossip import ChangeKind, Rank, SectionKind, State
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire.messages import GossipMessage, SectionVersion

from ..rig import Rig

CONFIRMED = {"rank": Rank.SUSPECT, "accusers": (7, 8, 9)}


@pytest.fixture
def rig(kit):
    return Rig(kit)


@pytest.mark.parametrize(("accusers", "seconds"), [((), 24), ((7,), 24), ((7, 8), 11.38), ((7, 8, 9), 4)])
def test_a_suspect_is_dead_at_its_deadline_and_not_before(kit, rig, accusers, seconds):
    rig.hear_of(2, Rank.SUSPECT, accusers=accusers, now=100.0)
    (delay,) = rig.delays(Purpose.SUSPICION)
    assert delay == pytest.approx(seconds, abs=0.01)
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 100.0 + delay - 0.01)
    assert rig.entry(2).state is State.SUSPECT
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 100.0 + delay)
    assert rig.entry(2).state is State.DEAD


def test_death_report_about_a_confirmed_suspect_sets_no_second_timer(rig):
    rig.hear_of(2, **CONFIRMED)
    rig.hear_of(2, Rank.DEAD, now=1.0)
    assert (rig.delays(Purpose.SUSPICION), rig.changes()) == ([4.0], [ChangeKind.SUSPECTED])


def test_second_suspicion_of_the_same_member_triggers_no_second_burst_of_probes(rig):
    rig.hear_of(2, Rank.SUSPECT, accusers=(7,))
    rig.parts.prober.start_roll_call(0.0)
    rig.hear_of(2, Rank.SUSPECT, accusers=(8,))
    assert rig.delays(Purpose.ROLL_CALL) == [0.0]


def test_a_suspicion_of_the_next_incarnation_restarts_the_full_suspicion_timeout(rig):
    rig.hear_of(2, Rank.SUSPECT)
    rig.hear_of(2, Rank.SUSPECT, incarnation=1, now=20.0)
    assert rig.entry(2).suspicion_deadline == 44.0


def test_the_timer_of_a_suspect_that_left_or_was_removed_does_nothing(kit, rig):
    rig.hear_of(2, Rank.SUSPECT)
    rig.hear_of(2, Rank.LEFT)
    rig.clear()
    for number in (2, 7):
        rig.parts.suspicions.declare_dead_if_due(kit.id(number), 100.0)
    assert rig.changes() == []


@pytest.mark.parametrize(("rank", "shown"), [(Rank.SUSPECT, State.SUSPECT), (Rank.DEAD, State.DEAD)])
def test_gossip_applies_at_once_to_a_member_that_is_not_known_to_be_alive(rig, rank, shown):
    rig.let_die(2, 0.0)
    rig.entry(3).is_unconfirmed = True
    for number in (2, 3):
        rig.hear_of(number, rank, incarnation=1)
        assert (rig.entry(number).state, rig.entry(number).is_unconfirmed) == (shown, False)


@pytest.mark.parametrize(
    ("before", "after", "is_held"),
    [
        pytest.param(CONFIRMED, {"incarnation": 1}, True, id="refutes three accusers"),
        pytest.param({"rank": Rank.DEAD}, {"incarnation": 1}, True, id="refutes its death"),
        pytest.param({"rank": Rank.SUSPECT, "accusers": (7, 8)}, {"incarnation": 1}, False, id="refutes two accusers"),
        pytest.param(CONFIRMED, {"generation": 1001, "incarnation": 1}, False, id="restarts"),
        pytest.param(CONFIRMED, {"rank": Rank.DEAD}, False, id="is declared dead"),
    ],
)
def test_suspicion_lasts_two_more_probe_intervals_when_another_confirmed_suspect_proves_alive(
    kit, before, after, is_held
):
    rig = Rig(kit, probe_interval=2.0)
    rig.hear_of(2, **CONFIRMED)
    rig.hear_of(3, **before)
    rig.hear_of(3, **after, now=7.0)
    rig.clear()
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 8.0)
    assert rig.delays(Purpose.SUSPICION) == ([3.0] if is_held else [])
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 11.0)
    assert rig.entry(2).state is State.DEAD


def test_dead_members_return_does_not_extend_the_suspicion_of_another_member(kit, rig):
    rig.let_die(3, 0.0)
    rig.hear_of(2, **CONFIRMED)
    rig.hear_of(3, incarnation=1, now=3.5)
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 4.0)
    assert rig.entry(2).state is State.DEAD


def test_node_warns_a_suspected_member_at_most_once_per_probe_interval(rig):
    rig.hear_of(2, Rank.SUSPECT, accusers=(1,))
    for incarnation, now in enumerate([0.0, 1.0, 1.5, 2.0]):
        rig.hear_of(3, Rank.SUSPECT, accusers=(1, 8, 9), incarnation=incarnation, now=now)
    assert rig.receivers(GossipMessage) == [2, 2]


def test_forged_death_reports_cause_at_most_50_notifications_a_second_to_the_accused_member(rig):
    for incarnation in range(60):
        rig.hear_of(2, Rank.DEAD, incarnation=incarnation)
    assert rig.receivers(GossipMessage) == [2] * 50


def test_a_member_without_an_address_is_not_notified_of_its_reported_death(rig):
    rig.add_without_address(7)
    rig.add_without_address(7, Rank.DEAD)
    assert (rig.entry(7).state, rig.sent()) == (State.SUSPECT, [])


def test_gossip_about_a_suspicion_or_death_omits_the_members_metadata_versions(kit, rig):
    section_versions = (SectionVersion(SectionKind.RECORD, 1, bytes(8)),)
    rig.hear_of(2, section_versions=section_versions)
    assert rig.next_gossip().rows == (kit.row(2, section_versions=section_versions),)
    rig.clear()
    rig.hear_of(2, Rank.SUSPECT)
    assert rig.next_gossip().rows == (kit.row(2, Rank.SUSPECT),)
    rig.parts.suspicions.declare_dead_if_due(kit.id(2), 100.0)
    assert rig.next_gossip().rows == (kit.row(2, Rank.DEAD),)


def test_dead_members_return_counts_as_cluster_growth_unlike_a_suspects_refutation(rig):
    rig.hear_of(2, Rank.SUSPECT)
    rig.let_die(3, 0.0)
    for number, is_young in [(2, False), (3, True)]:
        rig.hear_of(number, incarnation=1, now=100.0)
        assert rig.core.has_grown_recently(100.0) is is_young
