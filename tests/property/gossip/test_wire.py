"""Any bytes result in a message or a WireError.

Messages are decoded without loss, and a changed bit is always detected.
"""

from __future__ import annotations

import contextlib
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.gossip import GossipError, Identity, Node, Settings, Vitals, WireError
from shoal.gossip.values import address
from shoal.gossip.values.member import SECTION_KIND_LIMIT, MemberStatus, Rank, Section
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import item_parser, items
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.messages import MemberRow, SectionVersion, SenderStatus, TableSummary, WantedSection

ids = st.binary(min_size=16, max_size=16).filter(any)
generations = st.integers(1, (1 << 63) - 1)
incarnations = st.integers(0, (1 << 32) - 2)
digests = st.binary(min_size=8, max_size=8)
addresses = st.tuples(
    st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6))
    .filter(lambda ip: not (ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255"))
    .map(lambda ip: address.canonical_host(str(ip)))
    .filter(lambda host: host not in {"0.0.0.0", "255.255.255.255"} and not host.startswith(("22", "23"))),
    st.integers(1, 65535),
)
kinds = st.integers(1, SECTION_KIND_LIMIT - 1)
section_versions = st.lists(
    st.builds(SectionVersion, kinds, st.integers(1, (1 << 32) - 1), digests), max_size=15, unique_by=lambda h: h.kind
).map(lambda found: tuple(sorted(found)))


@st.composite
def rows(draw: st.DrawFn) -> MemberRow:
    rank = draw(st.sampled_from(Rank))
    accusers = tuple(sorted(draw(st.sets(digests, max_size=5)))) if rank is Rank.SUSPECT else ()
    place = draw(st.one_of(st.none(), addresses))
    return MemberRow(
        MemberStatus(draw(ids), draw(generations), draw(incarnations), rank, place, accusers), draw(section_versions)
    )


speakers = st.builds(SenderStatus, ids, generations, incarnations)
summaries = st.builds(
    TableSummary,
    st.integers(0, (1 << 32) - 1),
    digests,
    st.integers(0, (1 << 32) - 1),
    st.integers(0, 63),
    st.integers(0, (1 << 32) - 1),
)


@given(rows(), st.one_of(st.none(), st.integers(0, (1 << 32) - 1)))
def test_member_status_round_trips_through_the_wire_format(row: MemberRow, age: int | None):
    found = item_parser.parse_items(items.pack_row(row, age), 0)
    assert found.rows == (row,)
    assert found.ages == (() if age is None else ((row.status.node_id, age),))


@given(ids, kinds, generations, st.integers(1, (1 << 32) - 1), st.binary(max_size=2000))
def test_node_metadata_round_trips_through_the_wire_format(
    node_id: bytes, kind: int, generation: int, version: int, payload: bytes
):
    section = Section(generation, version, items.section_digest(payload), payload)
    (found,) = item_parser.parse_items(items.pack_section(node_id, kind, section), 0).sections
    assert (found.node_id, found.kind, found.section) == (node_id, kind, section)


@given(st.builds(WantedSection, ids, generations, st.integers(0, 255), st.integers(0, (1 << 32) - 1)))
def test_request_for_node_metadata_round_trips_through_the_wire_format(want: WantedSection):
    assert item_parser.parse_items(items.pack_wanted_section(want), 0).wants == (want,)


@given(st.binary(min_size=30, max_size=30))
def test_any_30_bytes_round_trip_as_load_metrics(data: bytes):
    assert Vitals.unpack(data).pack() == data


@given(speakers, summaries, st.integers(0, (1 << 64) - 1), st.lists(rows(), max_size=4))
def test_probe_ack_with_piggybacked_members_round_trips_through_the_wire_format(
    speaker: SenderStatus, summary: TableSummary, request: int, carried: list[MemberRow]
):
    frames = PlainFrameCodec("blue")
    data = wire.pack_probe_header(wire.ACK, request, speaker, 0, summary) + b"".join(map(items.pack_row, carried))
    found = wire.decode_message(frames.unwrap(frames.wrap(data)))
    assert (found.request_id, found.sender, found.summary, found.items.rows) == (
        request,
        speaker,
        summary,
        tuple(carried),
    )


@given(st.binary(max_size=1300))
def test_random_bytes_decode_to_a_message_or_raise_wire_error(data: bytes):
    with contextlib.suppress(WireError):
        wire.decode_message(data)
    with pytest.raises(WireError):
        PlainFrameCodec("blue").unwrap(data)


@given(st.integers(1, 13), st.integers(0, 255), st.binary(max_size=200))
def test_random_bytes_after_a_valid_header_decode_or_raise_wire_error(kind: int, flags: int, data: bytes):
    head = wire.pack_message(kind, SenderStatus(b"x" * 16, 1, 0), flags=flags)
    with contextlib.suppress(WireError):
        wire.decode_message(head + data)


def probing_node() -> Node:
    identity = Identity(node_id=b"n" * 16, generation=1, boot_id=b"b" * 8)
    return Node(identity, Settings.lan(), Random(1), advertise=("10.1.0.1", 1))


@given(
    st.one_of(st.binary(max_size=400), st.builds(bytes.__add__, st.just(b"\xb6\x5a\x01\x00"), st.binary(max_size=400)))
)
def test_random_bytes_over_udp_or_tcp_raise_nothing_and_add_no_member(data: bytes):
    node = probing_node()
    node.receive(data, ("10.2.0.1", 1), 0.0)
    reply, _ = node.serve(data, ("10.2.0.1", 1), 0.0)
    assert reply is None
    assert node.alive == 1


@given(st.integers(1, 13), st.integers(0, 255), st.binary(max_size=300))
def test_a_valid_frame_with_a_random_body_never_makes_a_node_raise(kind: int, flags: int, data: bytes):
    node = probing_node()
    frame = PlainFrameCodec("shoal").wrap(wire.pack_message(kind, SenderStatus(b"x" * 16, 1, 0), flags=flags) + data)
    try:
        node.receive(frame, ("10.2.0.1", 1), 0.0)
        node.serve(frame, ("10.2.0.1", 1), 0.0)
    except GossipError as error:
        pytest.fail(f"escaped: {error}")


@given(st.lists(rows(), max_size=3), st.data())
def test_a_plain_frame_with_any_flipped_bit_is_refused(carried: list[MemberRow], data: st.DataObject):
    frames = PlainFrameCodec("blue")
    frame = frames.wrap(wire.pack_message(wire.GOSSIP, SenderStatus(b"x" * 16, 1, 0), map(items.pack_row, carried)))
    bit = data.draw(st.integers(0, 8 * len(frame) - 1))
    flipped = bytearray(frame)
    flipped[bit // 8] ^= 1 << bit % 8
    with pytest.raises(WireError):
        frames.unwrap(bytes(flipped))


@pytest.mark.parametrize("kind", range(items.RECEIVER_STATUS + 2))
def test_truncated_message_entry_parses_or_raises_wire_error(kind: int):
    """Random bytes seldom form an item with a right length. A short row with an age once raised `struct.error`."""
    for flags in range(64):
        for counts in (0, 0x01, 0x10):
            body = b"\1" * 28 + bytes([flags, counts]) + b"\1" * 40
            for length in range(len(body)):
                with contextlib.suppress(WireError):
                    item_parser.parse_items(items.pack_item(kind, body[:length]), 0)
