"""The sweep starts after many failures, is bounded, and ends by itself."""

import pytest
from shoal.gossip import Rank
from shoal.gossip.detection.sweep import FAILURES, MAX_PROBES, SILENT_SECONDS, Sweep

from ..rig import Rig

UNHEARD = range(10, 10 + 2 * MAX_PROBES)


@pytest.fixture
def node(kit, told):
    node = kit.node(1)
    for number in UNHEARD:
        told(node, kit.row(number), sender=9)
    return node


def after(node, failures):
    sweep = Sweep(node._core)
    for _ in range(failures):
        sweep.on_failure()
    return sweep


@pytest.mark.parametrize(("failures", "probes"), [(FAILURES, 0), (FAILURES + 3, 3), (1000, MAX_PROBES)])
def test_more_failures_bring_more_probes_up_to_a_limit(node, failures, probes):
    assert len(after(node, failures).targets(1.0)) == probes


def test_each_member_that_was_never_heard_has_its_turn_and_no_other(kit, node):
    sweep = after(node, 1000)
    assert sweep.targets(1.0) + sweep.targets(1.0) == [kit.id(number) for number in UNHEARD]


def test_two_answers_end_it(node):
    sweep = after(node, 1000)
    sweep.on_answer()
    sweep.on_answer()
    assert sweep.targets(1.0) == []


def test_it_ends_when_all_are_suspected(kit, told, node):
    sweep = after(node, 1000)
    for number in UNHEARD:
        told(node, kit.row(number, Rank.SUSPECT, accusers=(9,)))
    assert (sweep.targets(1.0), sweep.is_running) == ([], False)


def test_one_packet_does_not_protect_a_member_for_ever(kit, node):
    assert kit.id(9) in after(node, 1000).targets(1.0 + SILENT_SECONDS)


def test_one_answer_halves_the_count_of_failures(node):
    sweep = after(node, 2 * (FAILURES + 3))
    sweep.on_answer()
    assert len(sweep.targets(1.0)) == 3


def test_it_goes_on_while_each_turn_of_the_ring_finds_one_silent_member(kit):
    rig = Rig(kit, [3, 4, 5])
    rig.hear_of(2)
    sweep = after(rig.node, 1000)
    assert [sweep.targets(1.0) for _ in range(3)] == [[kit.id(2)]] * 3
