"""What an ack carries, and how a node pings for others."""

import pytest
from shoal.gossip import Rank, Vitals
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.vitals import PACKED_BYTES as VITALS_BYTES
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PAYLOAD_BYTES
from shoal.gossip.wire.messages import Ack, MessageItems, Nack, Ping, PingRequest, VitalsItem

from ..rig import Rig

REQUEST = 77


@pytest.fixture
def rig(kit):
    rig = Rig(kit)
    rig.node.set_vitals(Vitals(), 0.0)
    return rig


def answer(rig, ping, free_bytes=PAYLOAD_BYTES, outdated=(), seen=None):
    ack = rig.parts.responder.build_ack(ping, tuple(map(rig.kit.id, outdated)), free_bytes, 1.0, observed_address=seen)
    assert len(ack) <= free_bytes
    return wire.decode_message(ack)


def ask_to_ping(rig, target, now=1.0, wait_ms=400):
    kit = rig.kit
    request = PingRequest(REQUEST, kit.speaker(2), kit.id(target), 1000, kit.address(target), wait_ms, MessageItems())
    rig.parts.responder.relay_ping(request, kit.address(2), now)


def test_an_ack_includes_load_metrics_only_if_they_fit_its_byte_limit(rig):
    assert answer(rig, rig.ping(2), wire.ACK_BYTES + VITALS_BYTES).vitals == rig.core.me.vitals
    assert answer(rig, rig.ping(2), wire.ACK_BYTES + VITALS_BYTES - 1).vitals == b""


def test_an_ack_stays_within_its_byte_limit_however_many_updates_are_queued(kit, rig):
    for number in range(10, 40):
        rig.hear_of(number)
        rig.parts.vitals.merge_vitals(VitalsItem(kit.id(number), 1000, 0.0, Vitals(counter=1).pack()), 0.0)
    for free_bytes in range(wire.ACK_BYTES, 300, 7):
        ack = answer(rig, rig.ping(2), free_bytes, outdated=(3, 4), seen=kit.address(66))
    assert (ack.items.observed_address, ack.items.rows[:2]) == (kit.address(66), (kit.row(3), kit.row(4)))


def test_a_leaving_node_piggybacks_its_left_status_on_its_acks(kit, rig):
    assert answer(rig, rig.ping(2)).items.rows == ()
    rig.parts.leave.start_leaving(1.0, is_joining=False)
    rig.clear()
    assert answer(rig, rig.ping(2)).items.rows == (kit.row(1, Rank.LEFT),)


@pytest.mark.parametrize(
    ("rank", "incarnation", "lacking_bytes", "is_told"),
    [(Rank.SUSPECT, 0, 1, True), (Rank.SUSPECT, 0, 0, False), (Rank.SUSPECT, 1, 1, False), (Rank.ALIVE, 0, 1, False)],
)
def test_ack_to_a_suspect_uses_a_short_suspicion_notice_if_the_full_status_does_not_fit(
    rig, rank, incarnation, lacking_bytes, is_told
):
    rig.hear_of(2, rank, incarnation=incarnation)
    free_bytes = wire.ACK_BYTES + VITALS_BYTES + len(rig.core.table.packed_row(rig.entry(2))) - lacking_bytes
    assert (answer(rig, rig.ping(2), free_bytes, outdated=[2]).items.receiver_status is not None) is is_told


@pytest.mark.parametrize("target", [3, 7, 8], ids=["left", "without an address", "unknown"])
def test_indirect_ping_request_for_a_departed_or_unknown_target_gets_an_immediate_nack(rig, target):
    rig.hear_of(3, Rank.LEFT)
    rig.add_without_address(7)
    ask_to_ping(rig, target)
    assert (rig.receivers(Nack), rig.sent(Ping)) == ([2], [])


@pytest.mark.parametrize(("wait_ms", "seconds"), [(400, 0.4), (5000, 0.5)])
def test_node_that_pings_for_a_peer_waits_no_longer_than_its_own_ack_timeout(rig, wait_ms, seconds):
    ask_to_ping(rig, 3, wait_ms=wait_ms)
    assert ([ping.vitals for ping in rig.sent(Ping)], rig.delays(Purpose.RELAY)) == ([b""], [seconds])


@pytest.mark.parametrize(("sender", "reply"), [(3, Ack), (4, Nack)])
def test_node_that_pings_for_a_peer_sends_a_nack_if_the_wrong_node_acks(rig, sender, reply):
    ask_to_ping(rig, 3)
    (ping,) = rig.sent()
    rig.clear()
    assert rig.parts.responder.forward_ack(rig.ack(sender, ping.request_id)) is (reply is Ack)
    rig.parts.responder.on_relay_deadline(ping.request_id)
    rig.parts.responder.on_relay_deadline(ping.request_id + 1)
    assert [(type(message), message.request_id) for message in rig.sent()] == [(reply, REQUEST)]


def test_node_serves_at_most_256_indirect_ping_requests_in_ten_seconds(rig):
    for now in [100.0] * 256 + [109.5, 110.0]:
        ask_to_ping(rig, 3, now)
    assert list(map(type, rig.sent())) == [Ping] * 256 + [Nack, Ping]


def test_ack_includes_the_boot_id_only_if_the_pinger_has_the_same_node_id(rig):
    assert answer(rig, rig.ping(1)).items.boot_id == rig.node.identity.boot_id
    assert answer(rig, rig.ping(66)).items.boot_id == b""
