from __future__ import annotations

import pytest
from shoal.gossip.values.errors import WireError
from shoal.gossip.values.member import Rank
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import (
    Ack,
    GossipMessage,
    MessageFlag,
    Nack,
    NotMeReply,
    Ping,
    PingRequest,
    SyncRequest,
    TableSummary,
)

SUMMARY = TableSummary(4, b"12345678", 0xDEADBEEF, 63, 0xFFFFFFFF)


def test_a_ping_has_88_bytes_and_an_ack_59(kit):
    header = wire.pack_probe_header(wire.PING, 1, kit.speaker(1), 0, SUMMARY)
    ping = header + wire.pack_ping_target(kit.id(2), 1000, Rank.SUSPECT, 3)
    assert len(ping) == wire.PING_BYTES == 88
    assert len(wire.pack_probe_header(wire.ACK, 1, kit.speaker(1), 0, SUMMARY)) == wire.ACK_BYTES == 59
    found = wire.decode_message(ping)
    assert isinstance(found, Ping)
    assert (found.sender, found.summary) == (kit.speaker(1), SUMMARY)
    assert (found.target, found.target_generation) == (kit.id(2), 1000)
    assert (found.target_rank, found.target_incarnation) == (Rank.SUSPECT, 3)


def test_vitals_and_updates_that_are_piggybacked_on_an_ack_are_decoded(kit):
    header = wire.pack_probe_header(wire.ACK, 9, kit.speaker(1), MessageFlag.VITALS, SUMMARY)
    found = wire.decode_message(header + bytes(30) + items.pack_row(kit.row(3)))
    assert isinstance(found, Ack)
    assert found.vitals == bytes(30)
    assert found.items.rows == (kit.row(3),)


def test_a_ping_request_names_its_target(kit):
    data = wire.pack_ping_request(5, kit.speaker(1), (kit.id(2), 1000, 400), kit.address(2))
    found = wire.decode_message(data)
    assert isinstance(found, PingRequest)
    assert (found.target, found.target_address, found.wait_ms) == (kit.id(2), kit.address(2), 400)
    with pytest.raises(WireError, match="address"):
        wire.decode_message(data[: wire.PING_REQUEST_BYTES] + items.pack_padding(200))


def test_indirect_ping_request_is_at_least_as_large_as_the_traffic_that_it_causes(kit):
    data = wire.pack_ping_request(5, kit.speaker(1), (kit.id(2), 1000, 400), kit.address(2))
    headers, frame = 28, 8
    sent = wire.PING_BYTES + frame + headers + wire.ACK_BYTES + frame + headers
    assert len(data) + frame + headers >= sent
    with pytest.raises(WireError, match="ping request"):
        wire.decode_message(data[:-1])


@pytest.mark.parametrize(
    ("kind", "expected"),
    [(wire.NACK, Nack), (wire.NOT_ME, NotMeReply), (wire.GOSSIP, GossipMessage), (wire.SYNC, SyncRequest)],
)
def test_nack_gossip_and_sync_messages_decode_to_their_own_classes(kit, kind, expected):
    found = wire.decode_message(
        wire.pack_message(kind, kit.speaker(1), (items.pack_bucket_hashes(range(64)),), request_id=77)
    )
    assert isinstance(found, expected)
    assert getattr(found, "request_id", 77) == 77


@pytest.mark.parametrize(
    "spoiled",
    [
        lambda data: data[:37],
        lambda data: data[:87],
        lambda data: b"\xee" + data[1:],
        lambda data: data[:10] + bytes(16) + data[26:],
        lambda data: data[:26] + bytes(8) + data[34:],
        lambda data: data[:54] + b"\x40" + data[55:],
        lambda data: data[:83] + b"\x04" + data[84:],
        lambda data: data + b"\x01\xff\xff",
    ],
)
def test_a_truncated_ping_or_a_ping_with_an_invalid_field_is_refused(kit, spoiled):
    header = wire.pack_probe_header(wire.PING, 1, kit.speaker(1), 0, SUMMARY)
    data = header + wire.pack_ping_target(kit.id(2), 1000, Rank.ALIVE, 0)
    wire.decode_message(data)
    with pytest.raises(WireError):
        wire.decode_message(spoiled(data))
