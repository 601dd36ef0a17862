"""The sweep starts after many failures, is bounded, and ends by itself."""

import pytest
from shoal.gossip import Rank
from shoal.gossip.detection.sweep import FAILURES_TO_START, MAX_PROBES, SILENT_SECONDS, SilentMemberSweep

from ..rig import Rig

UNHEARD = range(10, 10 + 2 * MAX_PROBES)


@pytest.fixture
def node(kit, told):
    node = kit.node(1)
    for number in UNHEARD:
        told(node, kit.row(number), sender=9)
    return node


def after(node, failures):
    sweep = SilentMemberSweep(node._core)
    for _ in range(failures):
        sweep.on_probe_failed()
    return sweep


@pytest.mark.parametrize(
    ("failures", "probes"), [(FAILURES_TO_START, 0), (FAILURES_TO_START + 3, 3), (1000, MAX_PROBES)]
)
def test_number_of_extra_probes_grows_with_the_failed_probes_up_to_a_limit(node, failures, probes):
    assert len(after(node, failures).next_targets(1.0)) == probes


def test_extra_probes_go_only_to_silent_members_in_turn(kit, node):
    sweep = after(node, 1000)
    assert sweep.next_targets(1.0) + sweep.next_targets(1.0) == [kit.id(number) for number in UNHEARD]


def test_extra_probing_stops_after_two_silent_members_ack(node):
    sweep = after(node, 1000)
    sweep.on_probe_acked()
    sweep.on_probe_acked()
    assert sweep.next_targets(1.0) == []


def test_extra_probing_stops_when_all_silent_members_are_suspected(kit, told, node):
    sweep = after(node, 1000)
    for number in UNHEARD:
        told(node, kit.row(number, Rank.SUSPECT, accusers=(9,)))
    assert (sweep.next_targets(1.0), sweep.is_running) == ([], False)


def test_extra_probing_includes_a_member_that_has_been_silent_for_30_s(kit, node):
    assert kit.id(9) in after(node, 1000).next_targets(1.0 + SILENT_SECONDS)


def test_ack_halves_the_failure_count_that_drives_extra_probing(node):
    sweep = after(node, 2 * (FAILURES_TO_START + 3))
    sweep.on_probe_acked()
    assert len(sweep.next_targets(1.0)) == 3


def test_extra_probing_continues_while_one_silent_member_remains(kit):
    rig = Rig(kit, [3, 4, 5])
    rig.hear_of(2)
    sweep = after(rig.node, 1000)
    assert [sweep.next_targets(1.0) for _ in range(3)] == [[kit.id(2)]] * 3
