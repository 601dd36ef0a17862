"""Received packets: rate limits for each source, the destination of answers, and wrong addresses."""

from __future__ import annotations

from random import Random

import pytest
from shoal.gossip import Ask, KeyRing, Node, Rank, Seal, Send, State, key_id
from shoal.gossip.state.rate_limits import _MAX_SOURCES, PACKETS_PER_SECOND, PerSourceRateLimit, RateLimit
from shoal.gossip.values.effects import AnswerCall, Purpose, Token
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.messages import Ack, GossipMessage, NotMeReply, Ping, SectionVersion

OLD, NEW = b"\x01" * 32, b"\x02" * 32


def ping(kit, sender: int, *, target: int = 1, extra: bytes = b"", rank: Rank = Rank.ALIVE) -> bytes:
    header = wire.pack_probe_header(wire.PING, 5, kit.speaker(sender), 0, (0, bytes(8), 0, 0, 0))
    return kit.frames.wrap(header + wire.pack_ping_target(kit.id(target), 1000, rank, 0) + extra)


def test_count_of_seconds_with_rejected_packets_rises_by_one_for_a_short_burst(kit):
    node = kit.node(1)
    for turn in range(300):
        node.receive(b"\0", kit.address(9), 5.0 + turn / 1000)
    node.receive(b"\0", kit.address(9), 9.0)
    assert (node.refused_seconds(0.0), node.refused_seconds(8.0)) == (2, 1)


def test_an_exhausted_rate_limit_resets_after_a_second():
    allowance = RateLimit(2)
    assert [allowance.try_acquire(5.0), allowance.try_acquire(5.5), allowance.try_acquire(5.9)] == [True, True, False]
    assert allowance.try_acquire(6.0)


def test_a_flood_exhausts_only_the_rate_limit_of_its_source():
    limit = PerSourceRateLimit()
    assert all(limit.try_acquire(("10.0.0.1", 1), 1.0) for _ in range(PACKETS_PER_SECOND))
    assert not limit.try_acquire(("10.0.0.1", 1), 1.5)
    assert limit.try_acquire(("10.0.0.2", 1), 1.5)
    assert limit.try_acquire(("10.0.0.1", 1), 2.0)


def test_the_rate_limiter_remembers_a_bounded_number_of_sources():
    limit = PerSourceRateLimit()
    for number in range(3 * _MAX_SOURCES):
        limit.try_acquire(("10.0.0.1", number), 1.0)
    assert len(limit._counts) <= _MAX_SOURCES


def test_packets_over_the_rate_limit_are_counted_and_dropped(kit):
    node = kit.node(1)
    for _ in range(PACKETS_PER_SECOND):
        node.receive(kit.gossip(9), kit.address(9), 1.0)
    node.receive(kit.gossip(9, items.pack_row(kit.row(3))), kit.address(9), 1.0)
    assert node.member(kit.id(3)) is None
    assert node.counters["packets over the limit of their source"] == 1


def test_junk_from_a_members_address_does_not_block_the_member(kit):
    node = kit.node(1)
    for _ in range(2 * PACKETS_PER_SECOND):
        node.receive(PlainFrameCodec("other").wrap(b"x" * 50), kit.address(9), 1.0)
    node.receive(kit.gossip(9, items.pack_row(kit.row(3))), kit.address(9), 1.0)
    assert node.member(kit.id(3)) is not None


def test_node_rate_limits_its_replies_to_pings_meant_for_another_node(kit):
    node = kit.node(1)
    request = ping(kit, 9, target=5)
    responder = []
    for number in range(100):
        responder += [e for e in node.receive(request, ("192.0.2.1", 1 + number), 1.0) if isinstance(e, Send)]
    assert len(responder) == 50
    assert all(len(answer.data) <= len(request) for answer in responder)
    assert isinstance(wire.decode_message(kit.frames.unwrap(responder[0].data)), NotMeReply)


def test_packets_that_are_refused_for_different_reasons_are_logged_separately(kit):
    node = kit.node(1)
    assert node.receive(b"GET / HTTP/1.1", kit.address(7), 1.0)
    (note,) = node.receive(PlainFrameCodec("other").wrap(b"x"), kit.address(8), 1.0)
    assert note.fields["source"] == "10.0.0.8:7931"


def test_the_next_log_line_about_refused_packets_lists_up_to_eight_other_sources(kit):
    node = kit.node(1)
    junk = PlainFrameCodec("other").wrap(b"x")
    (first,) = node.receive(junk, kit.address(7), 1.0)
    assert (first.fields["packets"], "others" in first.fields) == (1, False)
    for number in range(20, 60):
        for _ in range(100):
            assert node.receive(junk, kit.address(number), 2.0) == []
            assert node.receive(junk, kit.address(7), 2.0) == []
    (note,) = node.receive(junk, kit.address(7), 61.0)
    assert (note.fields["source"], note.fields["packets"]) == ("10.0.0.7:7931", 2 * 100 * 40 + 1)
    assert note.fields["others"] == ", ".join(f"10.0.0.{number}:7931" for number in range(52, 60))
    (last,) = node.receive(junk, kit.address(8), 200.0)
    assert (last.fields["packets"], "others" in last.fields) == (1, False)


# The source address differs from the address that the sender states


def test_ack_tells_the_pinger_its_source_address_if_that_address_is_unexpected(kit, told):
    node = kit.node(1)
    told(node, kit.row(2), sender=2)
    ((ack, to),) = kit.opened(node.receive(ping(kit, 2), ("192.0.2.7", 4000), 1.0), Ack)
    assert to == ("192.0.2.7", 4000)
    assert ack.items.observed_address == ("192.0.2.7", 4000)
    ((ack, _),) = kit.opened(node.receive(ping(kit, 2), kit.address(2), 1.0), Ack)
    assert ack.items.observed_address is None
    at_home = items.pack_address(kit.address(2))
    ((ack, _),) = kit.opened(node.receive(ping(kit, 2, extra=at_home), ("192.0.2.7", 4000), 1.0), Ack)
    assert ack.items.observed_address is None
    assert node.member(kit.id(2)).address == kit.address(2)


@pytest.mark.parametrize(
    ("held", "own", "shown"),
    [
        (("10.0.0.2", 7931), ("fd79::2", 7931), "own"),
        (("fd79::2", 7931), ("10.0.0.2", 7931), "held"),
    ],
)
def test_node_resolves_a_conflict_between_a_members_ipv4_and_ipv6_addresses(kit, held, own, shown):
    """Both addresses have the same version, so the tables' hashes are equal. Only the member's own statement decides.

    When all nodes would keep the other address, the member is told so and takes a new version.
    """
    node = kit.node(1)
    node.receive(ping(kit, 2), held, 1.0)
    assert node.member(kit.id(2)).address == held
    node._core.table.get_for_update(kit.id(2)).validated_address = held
    effects = node.receive(ping(kit, 2, extra=items.pack_address(own)), held, 2.0)
    assert node.member(kit.id(2)).address == (own if shown == "own" else held)
    ((ack, _),) = kit.opened(effects, Ack)
    told = [row.status for row in ack.items.rows if row.status.node_id == kit.id(2)]
    assert (held in [status.address for status in told]) is (shown == "held")


def test_the_old_address_of_a_member_that_moved_is_no_longer_trusted(kit):
    """Another machine may have that address now. It gets no more bytes than it sent, and may make no calls."""
    node, old, new = kit.node(1), kit.address(2), kit.address(22)
    for number in range(2, 12):
        node.receive(ping(kit, number), kit.address(number), 1.0)
    node._core.table.get_for_update(kit.id(2)).validated_address = old
    moved = kit.row(2, incarnation=1)
    node.receive(
        kit.gossip(3, items.pack_row(moved._replace(status=moved.status._replace(address=new)))), kit.address(3), 2.0
    )
    assert node.member(kit.id(2)).address == new

    def is_answered(address):
        body = [items.pack_call_body(b"call"), items.pack_address(address)]
        call = kit.frames.wrap_stream(wire.pack_message(wire.CALL, kit.speaker(2, incarnation=1), body))
        return any(isinstance(effect, AnswerCall) for effect in node.serve(call, address, 3.0)[1])

    assert (is_answered(old), is_answered(new)) == (False, True)
    (ack,) = (effect for effect in node.receive(ping(kit, 2), old, 3.0) if isinstance(effect, Send))
    assert len(ack.data) <= len(ping(kit, 2))


def test_node_does_not_mistake_an_indirect_ping_target_for_the_senders_address(kit):
    node = kit.node(1)
    node.receive(ping(kit, 2), kit.address(2), 1.0)
    node.receive(ping(kit, 3), kit.address(3), 1.0)
    request = wire.pack_ping_request(7, kit.speaker(2), (kit.id(3), 1000, 0), ("fd79::9", 7931))
    node.receive(kit.frames.wrap(request), kit.address(2), 2.0)
    assert node.member(kit.id(2)).address == kit.address(2)


def probed(kit, node: Node, now: float):
    """Starts a probe round and returns its first ping."""
    ((message, to),) = kit.opened(node.wake(Token(Purpose.PROBE), now), Ping)
    return message, to


@pytest.mark.parametrize("seen", [("192.0.2.1", 4000), ("10.0.0.1", 7931)], ids=["another", "its own"])
def test_node_adds_its_address_to_every_packet_after_a_peer_reports_an_address_mismatch(kit, told, seen):
    """A peer that sees the node at its own address, but reports that, has stored a wrong one.

    Nothing else reveals this.
    """
    node = kit.node(1)
    told(node, kit.row(2), sender=2)
    request, _ = probed(kit, node, 1.0)
    assert request.items.address is None
    header = wire.pack_probe_header(wire.ACK, request.request_id, kit.speaker(2), 0, (0, bytes(8), 0, 0, 0))
    ack = kit.frames.wrap(header + items.pack_observed_address(seen))
    node.receive(ack, kit.address(2), 1.1)
    request, _ = probed(kit, node, 2.0)
    assert request.items.address == kit.address(1)
    ((answer, _),) = kit.opened(node.receive(ping(kit, 2), kit.address(2), 2.1), Ack)
    assert answer.items.address == kit.address(1)
    sent = kit.opened(node.publish(1, b"record", 2.2), GossipMessage)
    assert all(message.items.address == kit.address(1) for message, _ in sent)


def test_a_member_corrects_a_wrong_address_that_a_peer_has_stored_for_it(kit, told):
    """A third node, reached by IPv6, told `one` the packet's source as the address of `two`, which does not know it."""
    one, two, wrong = kit.node(1), kit.node(2), ("fd79::2", 7931)
    row = kit.row(2)
    told(one, row._replace(status=row.status._replace(address=wrong)), sender=3)
    told(two, kit.row(1), sender=3)
    for node in (one, two):
        node._parts.broadcaster.rows.discard(kit.id(2))  # both have already sent this row to others as often as allowed
    places = {kit.address(1): one, kit.address(2): two, wrong: two}
    for second in range(1, 20):
        sent = [(kit.address(2), e) for e in two.wake(Token(Purpose.PROBE), float(second)) if isinstance(e, Send)]
        while sent:
            source, packet = sent.pop(0)
            if packet.to in places:
                effects = places[packet.to].receive(packet.data, source, float(second))
                here = kit.address(1 if places[packet.to] is one else 2)
                sent += [(here, e) for e in effects if isinstance(e, Send)]
    assert one.member(kit.id(2)).address == kit.address(2)


def test_the_observed_address_in_an_unsolicited_ack_is_ignored(kit, told):
    node = kit.node(1)
    told(node, kit.row(2), sender=2)
    header = wire.pack_probe_header(wire.ACK, 77, kit.speaker(2), 0, (0, bytes(8), 0, 0, 0))
    node.receive(kit.frames.wrap(header + items.pack_observed_address(("192.0.2.1", 4000))), kit.address(2), 1.1)
    assert not node._core.sends_address


def test_seed_admits_a_node_behind_nat_after_a_ping_to_its_advertised_address_succeeds(kit):
    seed, joiner = kit.node(1), kit.node(2)
    joiner.join(1.0)
    (ask,) = [e for e in joiner.resolved([kit.address(1)], 1.0) if isinstance(e, Ask)]
    reply, effects = seed.serve(ask.payload, ("192.0.2.1", 40_000), 1.0)
    joiner.answered(ask.token, reply, 1.1)
    assert joiner._core.sends_address
    assert seed.member(kit.id(2)) is None, "the claimed address differs from the source of the stream"
    ((proof, to),) = [(e.data, e.to) for e in effects if isinstance(e, Send)]
    assert to == kit.address(2)
    for ack in [e for e in joiner.receive(proof, kit.address(1), 1.2) if isinstance(e, Send)]:
        seed.receive(ack.data, kit.address(2), 1.3)
    assert seed.member(kit.id(2)).address == kit.address(2)


@pytest.mark.parametrize("kind", ["sync", "push", "ping"])
def test_a_tcp_request_that_states_an_address_other_than_its_source_is_ignored(kit, told, kind):
    """Seen with real agents: a sync of 318 bytes made three nodes send 6 KB to the address that it claimed."""
    node = kit.node(1)
    told(node, kit.row(2))
    left = items.pack_row(kit.row(2, Rank.LEFT))
    victim = items.pack_address(("203.0.113.9", 7931))
    header = wire.pack_probe_header(wire.PING, 1, kit.speaker(66), 0, (0, bytes(8), 0, 0, 0))
    payloads = {
        "sync": wire.pack_message(
            wire.SYNC, kit.speaker(66), [items.pack_bucket_hashes([0] * items.BUCKETS), left, victim]
        ),
        "push": wire.pack_message(wire.PUSH, kit.speaker(66), [left, victim]),
        "ping": b"".join((header, wire.pack_ping_target(kit.id(1), 1000, 0, 0), left, victim)),
    }
    sent = []
    for turn in range(200):
        _, effects = node.serve(kit.frames.wrap(payloads[kind]), ("198.51.100.7", 5000), 1.0 + turn / 1000)
        sent += [e for e in effects if isinstance(e, Send)]
    assert node.member(kit.id(66)) is None
    assert node.member(kit.id(2)).state is State.ALIVE
    assert 0 < len(sent) <= 50, "only a limited number of pings a second asks for proof"
    assert all(len(e.data) <= len(payloads[kind]) + 60 for e in sent)


@pytest.mark.parametrize("kind", [wire.SYNC, wire.PUSH])
def test_node_ignores_a_tcp_sync_from_an_unknown_sender_that_states_no_address(kit, told, kind):
    """Seen with real agents: the sender skipped the proof by naming the third address only in its row."""
    node = kit.node(1)
    told(node, kit.row(2))
    rows = [items.pack_bucket_hashes([0] * items.BUCKETS), *map(items.pack_row, (kit.row(66), kit.row(2, Rank.LEFT)))]
    node.serve(kit.frames.wrap(wire.pack_message(kind, kit.speaker(66), rows)), ("198.51.100.7", 5000), 1.0)
    assert node.member(kit.id(66)) is None
    assert node.member(kit.id(2)).state is State.ALIVE


# Keys


def test_a_node_that_missed_a_key_rotation_pings_the_member_whose_packet_it_cannot_decrypt(kit, told):
    asleep = kit.node(1, seal=Seal(KeyRing.of([OLD]), "shoal", Random(1)))
    other = kit.node(2, seal=Seal(KeyRing.of([OLD, NEW]), "shoal", Random(2)))
    hello = [e for e in other.resolved([kit.address(1)], 1.0) if isinstance(e, Ask)]
    kit.answer_pings(asleep.serve(hello[0].payload, kit.address(2), 1.0)[1], asleep, other, 1.0)
    asleep._core.frames.ring = KeyRing.of([OLD])
    other._core.frames.ring = other._core.frames.ring.use(key_id(NEW))
    told_in_new = other._core.frames.wrap(bytes(200))
    (sent,) = [e for e in asleep.receive(told_in_new, kit.address(2), 2.0) if isinstance(e, Send)]
    assert sent.to == kit.address(2)
    assert len(sent.data) <= len(told_in_new)
    responder = [e for e in other.receive(sent.data, kit.address(1), 2.1) if isinstance(e, Send)]
    assert any(
        isinstance(wire.decode_message(asleep._core.frames.unwrap(e.data)), Ack)
        for e in responder
        if e.to == kit.address(1)
    )
    # Unknown senders and short packets get no answer.
    assert not [e for e in asleep.receive(told_in_new, ("192.0.2.1", 1), 2.2) if isinstance(e, Send)]
    short = other._core.frames.wrap(b"x", kit.address(9))
    assert not [e for e in asleep.receive(short, kit.address(2), 2.2) if isinstance(e, Send)]


def test_status_correction_to_an_unverified_address_is_no_larger_than_the_received_packet(kit, told):
    node = kit.node(1)
    section_versions = tuple(SectionVersion(kind, 1, bytes(8)) for kind in range(1, 6))
    told(node, kit.row(9), sender=9)
    told(node, kit.row(3, incarnation=5, section_versions=section_versions), sender=9)
    packet = kit.gossip(9, items.pack_row(kit.row(3)))
    (sent,) = [e for e in node.receive(packet, kit.address(9), 5.0) if isinstance(e, Send)]
    assert len(sent.data) <= len(packet)
    assert wire.decode_message(kit.frames.unwrap(sent.data)).items.rows == (kit.row(3, incarnation=5),)
    node._core.table.get_for_update(kit.id(9)).validated_address = kit.address(9)
    (sent,) = [e for e in node.receive(packet, kit.address(9), 6.0) if isinstance(e, Send)]
    assert wire.decode_message(kit.frames.unwrap(sent.data)).items.rows == (
        kit.row(3, incarnation=5, section_versions=section_versions),
    )


def test_a_flood_from_forged_sources_is_not_amplified(kit, told):
    node = kit.node(1)
    for number in range(2, 30):
        told(node, kit.row(number), sender=number)
    node.publish(1, bytes(400), 0.0)
    asked = wire.pack_ping_request(5, kit.speaker(200), (kit.id(4), 1000, 400), kit.address(4))
    floods = [
        ping(kit, 200),
        ping(kit, 200, target=7),
        kit.gossip(200, items.pack_row(kit.row(5))),
        kit.frames.wrap(asked),
        kit.frames.wrap(b"\x00" * 50),
    ]
    into = out = 0
    for number in range(200):
        data = floods[number % len(floods)]
        into += len(data)
        effects = node.receive(data, ("192.0.2.1", 1000 + number), 10.0 + number / 1000)
        out += sum(len(e.data) for e in effects if isinstance(e, Send))
    assert out <= into
