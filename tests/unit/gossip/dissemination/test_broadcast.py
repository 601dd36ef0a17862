from __future__ import annotations

import pytest
from shoal.gossip import Rank, SectionKind, Wake
from shoal.gossip.dissemination.transmit_queue import TransmitLimitedQueue
from shoal.gossip.values.effects import Purpose, Token
from shoal.gossip.values.member import TRANSIENT_MARK
from shoal.gossip.wire.items import section_digest
from shoal.gossip.wire.messages import GossipMessage, SectionVersion

TICK = Token(Purpose.GOSSIP)
RECORD = SectionVersion(SectionKind.RECORD, 1, bytes(8))


def sized(size):
    return lambda key: key.to_bytes(1, "big") * size


def test_the_least_transmitted_update_is_sent_first():
    queue = TransmitLimitedQueue()
    for key in (1, 2, 3):
        queue.push(key)
    assert queue.take_least_sent(sized(50), 100, 9) == [b"\x01" * 50, b"\x02" * 50]
    assert queue.take_least_sent(sized(50), 100, 9) == [b"\x03" * 50, b"\x01" * 50]


def test_an_update_leaves_the_queue_at_the_retransmit_limit():
    queue = TransmitLimitedQueue()
    queue.push(1)
    for _ in range(3):
        assert queue.take_least_sent(sized(50), 100, 3)
    assert not len(queue)
    assert queue.take_least_sent(sized(50), 100, 3) == []


def test_a_new_update_about_a_queued_member_resets_its_transmit_count():
    queue = TransmitLimitedQueue()
    queue.push(1)
    queue.take_least_sent(sized(50), 100, 2)
    queue.push(1)
    queue.take_least_sent(sized(50), 100, 2)
    assert 1 in queue


def test_an_urgent_update_is_sent_before_older_updates():
    queue = TransmitLimitedQueue()
    queue.push(1)
    queue.push(2, first=True)
    assert queue.take_least_sent(sized(50), 50, 9) == [b"\x02" * 50]


def test_an_update_that_does_not_fit_the_packet_is_skipped_and_stays_queued():
    queue = TransmitLimitedQueue()
    sizes = {1: 90, 2: 40, 3: 40}
    for key in sizes:
        queue.push(key)
    assert [len(data) for data in queue.take_least_sent(lambda key: bytes(sizes[key]), 85, 9)] == [40, 40]
    assert 1 in queue


def test_an_update_whose_content_is_gone_is_dropped_from_the_queue():
    queue = TransmitLimitedQueue()
    queue.push(1)
    assert queue.take_least_sent(lambda _: None, 100, 9) == []
    assert not len(queue)


def test_the_refutation_of_another_member_goes_to_the_front_of_the_queue(kit, told):
    node = kit.node(1)
    told(node, kit.row(2), sender=9)
    told(node, kit.row(2, Rank.SUSPECT, accusers=(5,)), sender=9)
    for number in (3, 4):
        told(node, kit.row(number), sender=9)
    told(node, kit.row(2, incarnation=1), sender=9)
    assert next(iter(node._parts.broadcaster.rows._levels[0])) == kit.id(2)


def with_members(kit, told, count, section_versions=()):
    """Returns node 1, which has sent all its news by the time 100."""
    node = kit.node(1)
    for number in range(2, count + 1):
        told(node, kit.row(number, section_versions=section_versions), sender=number)
    while node.queued:
        node.wake(TICK, 100.0)
    return node


def tick_after(effects):
    (timer,) = [each for each in effects if isinstance(each, Wake) and each.token == TICK]
    return timer.after


def test_idle_node_gossips_a_new_update_without_waiting_for_the_next_tick(kit, told):
    node = with_members(kit, told, 60)
    assert tick_after(told(node, kit.row(30, incarnation=1), now=110.0)) == 0
    effects = node.wake(TICK, 110.0)
    receivers = [to for _, to in kit.opened(effects, GossipMessage)]
    assert (len(receivers), receivers[0]) == (3, kit.address(2))
    assert tick_after(effects) == pytest.approx(0.2)


def gossiped_heads(kit, node):
    gossip, _ = kit.opened(node.wake(TICK, 110.0), GossipMessage)[0]
    return gossip.items.rows[-1].section_versions


@pytest.mark.parametrize(
    ("head", "status", "is_named"),
    [
        (RECORD, {"rank": Rank.SUSPECT, "accusers": (5,)}, False),
        (RECORD, {"incarnation": 1}, False),
        (RECORD, {"generation": 2000}, True),
        (SectionVersion(SectionKind.TRANSIENT, 1, section_digest(TRANSIENT_MARK)), {"rank": Rank.LEFT}, True),
    ],
)
def test_gossip_omits_a_members_metadata_versions_if_only_its_status_changed(kit, told, head, status, is_named):
    node = with_members(kit, told, 9, (head,))
    told(node, kit.row(2, section_versions=(head,), **status), now=110.0)
    assert gossiped_heads(kit, node) == ((head,) if is_named else ())


def test_gossip_still_announces_a_members_new_metadata_after_the_member_becomes_a_suspect(kit, told):
    node = with_members(kit, told, 9)
    told(node, kit.row(2, section_versions=(RECORD,)), now=110.0)
    told(node, kit.row(2, Rank.SUSPECT, accusers=(5,)), now=110.0)
    assert gossiped_heads(kit, node) == (RECORD,)


@pytest.mark.parametrize(("rows", "receivers"), [(100, 3), (200, 6)])
def test_the_gossip_fanout_grows_only_for_a_very_long_queue(kit, told, rows, receivers):
    node = with_members(kit, told, rows + 1)
    for number in range(2, rows + 2):
        told(node, kit.row(number, incarnation=1), now=110.0)
    assert len(kit.opened(node.wake(TICK, 110.0), GossipMessage)) == receivers
