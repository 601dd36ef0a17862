"""The order of probes: alternately the next node on the ring of ids, and one of the others in turn."""

from __future__ import annotations

import pytest
from shoal.gossip import Rank
from shoal.gossip.detection.probe_order import ProbeOrder
from shoal.gossip.state.rate_limits import CROWDED_SECONDS

from ..rig import Rig


@pytest.fixture
def ordered(kit, told):
    """`ordered(me, *others)`: returns a node that knows these members, and its probe order."""

    def make(me: int, *others: int):
        node = kit.node(me)
        for number in others:
            told(node, kit.row(number), sender=number)
        return node, ProbeOrder(node._core)

    return make


def drawn(order, count, now=1.0):
    return [target[0] for _ in range(count) if (target := order.next_target(now)) is not None]


def test_probes_alternate_between_the_next_node_by_id_and_a_round_robin_of_the_others(ordered):
    _, order = ordered(5, 2, 3, 7, 8, 9)
    targets = drawn(order, 16)
    assert targets[::2] == [7] * 8
    turns = targets[1::2]
    assert sorted(turns[:4]) == sorted(turns[4:]) == [2, 3, 8, 9]


def test_node_with_the_largest_id_first_probes_the_node_with_the_smallest_id(ordered):
    _, order = ordered(9, 2, 3, 4)
    assert drawn(order, 1) == [2]


def test_a_suspect_is_skipped_as_ring_neighbour_but_still_probed_round_robin(kit, told, ordered):
    node, order = ordered(1, 2, 3, 4)
    told(node, kit.row(2, Rank.SUSPECT, accusers=(3,)), sender=3)
    targets = drawn(order, 8)
    assert targets[::2] == [3] * 4
    assert sorted(targets[1::2]) == [2, 2, 4, 4]


def test_a_new_member_is_probed_within_one_round_robin_cycle(kit, told, ordered):
    node, order = ordered(1, 2, 3, 4, 5)
    drawn(order, 3)
    told(node, kit.row(6), sender=6)
    assert 6 in drawn(order, 8)


def test_a_single_other_node_is_probed_each_time(ordered):
    assert drawn(ordered(1, 2)[1], 3) == [2, 2, 2]
    assert drawn(ordered(1)[1], 3) == []


def test_real_members_get_every_second_probe_during_a_flood_of_fake_members(kit, told, ordered):
    """Otherwise a member could invent ids next to each node on the ring, so that real members are rarely probed."""
    node, order = ordered(1, 7, 8, 9)
    for invented in (2, 3, 4, 5):
        told(node, kit.row(invented), sender=9)
    node._core.member_limits.reason_to_refuse_id(10**9, kit.id(9), 1.0)
    assert sorted(drawn(order, 6)[::2]) == [7, 8, 9]
    assert drawn(ProbeOrder(node._core), 3, now=1.0 + CROWDED_SECONDS)[::2] == [2, 2]


@pytest.mark.parametrize("is_crowded", [False, True])
def test_a_node_that_was_alone_probes_its_first_peer(kit, is_crowded):
    rig = Rig(kit, ())
    if is_crowded:
        rig.core.member_limits.reason_to_refuse_id(rig.core.settings.max_members, kit.id(9), 0.0)
    order = ProbeOrder(rig.core)
    assert [order.next_target(1.0), order.next_target(2.0)] == [None, None]
    rig.hear_from(2, 2.5)
    assert [order.next_target(3.0), order.next_target(4.0)] == [kit.id(2)] * 2
