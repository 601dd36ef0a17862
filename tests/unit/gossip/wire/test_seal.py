from random import Random

import pytest
from shoal.gossip import KeyRefused, KeyRing, Note, Seal, Send, key_id, key_text, parse_key
from shoal.gossip.values.errors import FrameRefused, FrameReplayed
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import SEAL_BYTES, PlainFrameCodec
from shoal.gossip.wire.items import pack_row
from shoal.gossip.wire.keyring import MAX_KEYS
from shoal.gossip.wire.messages import GossipMessage
from shoal.gossip.wire.seal import MAX_SALTS, REPLAY_WINDOW, ReplayWindows

OLD, NEW, OTHER = b"\x01" * 32, b"\x02" * 32, b"\x03" * 32
HERE, THERE = ("10.0.0.1", 7931), ("10.0.0.2", 7931)


def seal(*keys, cluster="shoal", seed=1):
    return Seal(KeyRing.of(keys), cluster, Random(seed))


def test_encryption_adds_28_bytes_and_decrypts_to_the_payload():
    one, other = seal(OLD), seal(OLD, seed=2)
    frame = one.wrap(b"news")
    assert other.unwrap(frame) == b"news"
    assert len(frame) - 4 - len(b"news") == SEAL_BYTES == 28


def test_an_encrypted_idle_ping_and_its_ack_take_at_most_269_bytes():
    headers = 28
    assert sum(headers + 4 + SEAL_BYTES + size for size in (wire.PING_BYTES, wire.ACK_BYTES)) <= 269


@pytest.mark.parametrize("alien", [seal(OTHER), seal(OLD, cluster="reef")])
def test_a_frame_with_a_wrong_key_or_a_wrong_cluster_is_refused_with_the_same_error(alien):
    with pytest.raises(FrameRefused, match="wrong key or cluster"):
        seal(OLD).unwrap(alien.wrap(b"news"))


def test_encrypted_and_plain_nodes_refuse_each_others_frames():
    with pytest.raises(FrameRefused, match="wrong key or cluster"):
        seal(OLD).unwrap(PlainFrameCodec("shoal").wrap(b"news"))
    with pytest.raises(FrameRefused, match="wrong key or cluster"):
        PlainFrameCodec("shoal").unwrap(seal(OLD).wrap(b"news"))


def test_every_flipped_bit_is_refused():
    frame = seal(OLD).wrap(b"news of a node")
    other = seal(OLD, seed=2)
    for bit in range(8 * len(frame)):
        flipped = bytearray(frame)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises(FrameRefused):
            other.unwrap(bytes(flipped))


def test_a_replayed_packet_is_refused_and_a_reordered_one_is_accepted():
    one, other = seal(OLD), seal(OLD, seed=2)
    first, second = one.wrap(b"first"), one.wrap(b"second")
    assert other.unwrap(second) == b"second"
    assert other.unwrap(first) == b"first"
    for frame in (first, second):
        with pytest.raises(FrameReplayed):
            other.unwrap(frame)


def test_a_forged_counter_does_not_advance_the_replay_window():
    one, other = seal(OLD), seal(OLD, seed=2)
    frame = one.wrap(b"news")
    with pytest.raises(FrameRefused):
        other.unwrap(frame[:12] + b"\xff" * 4 + frame[16:])
    assert other.unwrap(frame) == b"news"


def test_the_replay_window_reaches_back_1024_packets():
    windows = ReplayWindows()
    assert windows.record_if_new(b"salt", 5000)
    assert windows.record_if_new(b"salt", 5000 - REPLAY_WINDOW + 1)
    assert not windows.record_if_new(b"salt", 5000 - REPLAY_WINDOW)
    assert not windows.record_if_new(b"salt", 5000)
    assert windows.record_if_new(b"salt", 4_000_000_000)
    assert not windows.record_if_new(b"salt", 5001)


def test_the_replay_cache_is_bounded_and_keeps_the_recently_used_salt():
    windows = ReplayWindows()
    for number in range(MAX_SALTS + 10):
        windows.record_if_new(number.to_bytes(8, "big"), 1)
        windows.record_if_new(b"busy one", number)
    assert len(windows) == MAX_SALTS
    assert not windows.record_if_new(b"busy one", 1)


def test_nonces_stay_unique_across_salt_renewal_and_counter_wraparound(monkeypatch):
    monkeypatch.setattr("shoal.gossip.wire.seal._COUNTER_LIMIT", 3)
    one = seal(OLD)
    nonces = [one.wrap(b"")[4:16] for _ in range(7)]
    one.renew()
    nonces += [one.wrap(b"")[4:16], one.wrap_stream(b"")[4:16]]
    assert len(set(nonces)) == 9
    assert len({nonce[:8] for nonce in nonces}) == 5


def test_slow_tcp_message_is_accepted_after_udp_packets_advanced_the_replay_window():
    one, other = seal(OLD), seal(OLD, seed=2)
    slow = one.wrap_stream(b"table")
    for _ in range(REPLAY_WINDOW + 1):
        other.unwrap(one.wrap(b"ping"))
    assert other.unwrap(slow) == b"table"


def test_a_key_ring_installs_uses_and_removes_a_key():
    ring = KeyRing.of([OLD])
    ring = ring.install(NEW)
    assert ring.ids == (key_id(OLD), key_id(NEW))
    assert ring.install(NEW) is ring
    ring = ring.use(key_id(NEW))
    assert ring.in_use == key_id(NEW)
    ring = ring.remove(key_id(OLD))
    assert ring.keys == (NEW,)


@pytest.mark.parametrize(
    ("act", "says"),
    [
        (lambda: KeyRing.of([]), "1 to 8 keys"),
        (lambda: KeyRing.of([b"short"]), "32 bytes, got 5"),
        (lambda: KeyRing.of([OLD, OLD]), "twice"),
        (lambda: KeyRing.of([bytes([n]) * 32 for n in range(MAX_KEYS + 1)]), "got 9"),
        (lambda: KeyRing.of([OLD]).use(key_id(NEW)), f"installed keys: {key_id(OLD)}"),
        (lambda: KeyRing.of([OLD]).remove(key_id(NEW)), f"key {key_id(NEW)} is not installed"),
        (lambda: KeyRing.of([OLD, NEW]).remove(key_id(OLD)), "switch to another key before"),
    ],
)
def test_an_invalid_change_of_the_key_ring_is_refused_with_the_reason(act, says):
    with pytest.raises(KeyRefused, match=says):
        act()


def test_key_material_appears_neither_in_the_key_rings_repr_nor_in_parse_errors():
    assert "\\x01" not in repr(KeyRing.of([OLD]))
    with pytest.raises(KeyRefused) as refused:
        parse_key(key_text(OLD)[:-8])
    assert key_text(OLD)[:8] not in str(refused.value)


def test_a_key_is_read_back_from_its_text():
    assert parse_key(key_text(OLD) + "\n") == OLD


@pytest.mark.parametrize(
    "text", ["", "é", "AAAA", "not base64!", key_text(OLD)[:-1], key_text(OLD) + "A", "_" + key_text(OLD)[1:]]
)
def test_malformed_key_text_is_refused(text):
    with pytest.raises(KeyRefused):
        parse_key(text)


def test_a_key_in_non_canonical_base64_is_refused():
    text = key_text(OLD)
    with pytest.raises(KeyRefused, match="canonical"):
        parse_key(text[:-2] + chr(ord(text[-2]) + 1) + "=")


def test_a_change_of_the_key_ring_applies_to_the_next_frame():
    one, other = seal(OLD), seal(OLD, seed=2)
    other.ring = other.ring.install(NEW)
    one.ring = one.ring.install(NEW).use(key_id(NEW))
    assert other.unwrap(one.wrap(b"in the new key")) == b"in the new key"
    one.ring = one.ring.remove(key_id(OLD))
    with pytest.raises(FrameRefused):
        one.unwrap(other.wrap(b"in the old key"))


def test_a_node_that_missed_a_rotation_is_answered_with_its_old_key():
    sleeper, member = seal(OLD), seal(NEW, OLD, seed=2)
    member.unwrap(sleeper.wrap(b"ping"), HERE)
    assert sleeper.unwrap(member.wrap(b"ack", HERE)) == b"ack"
    assert sleeper.unwrap(member.wrap_stream(b"table", HERE)) == b"table"
    with pytest.raises(FrameRefused):
        sleeper.unwrap(member.wrap(b"ack", THERE))
    awake = seal(NEW, seed=3)
    member.unwrap(awake.wrap(b"ping"), HERE)
    assert awake.unwrap(member.wrap(b"ack", HERE)) == b"ack"


def test_a_frame_is_decrypted_even_if_two_keys_share_the_same_short_key_id():
    first = key_id(OLD)[:2]
    twin = next(key for key in (n.to_bytes(32, "big") for n in range(1, 10_000)) if key_id(key)[:2] == first)
    both = seal(OLD, twin)
    assert both.unwrap(seal(twin, seed=2).wrap(b"news")) == b"news"


def test_a_node_with_a_key_merges_encrypted_gossip_and_refuses_replayed_and_plain_packets(kit):
    node, sender = kit.node(seal=seal(OLD)), seal(OLD, seed=2)
    node.meet(kit.speaker(9), kit.address(9), 1.0)
    frame = sender.wrap(wire.pack_message(wire.GOSSIP, kit.speaker(9), (pack_row(kit.row(3)),)))
    effects = node.receive(frame, kit.address(9), 1.0)
    assert node.member(kit.id(3)) is not None
    assert not node.receive(frame, kit.address(9), 1.0)
    assert node.counters["refused: replayed"] == 1
    effects = [e for at in (1.0, 30.0, 60.0) for e in node.receive(kit.gossip(9), kit.address(8), at)]
    assert node.counters["refused: wrong key or cluster"] == 3
    assert [e.fields["source"] for e in effects if isinstance(e, Note)] == ["10.0.0.8:7931"]
    assert not any(isinstance(e, Send) for e in effects)


def test_a_node_takes_a_new_nonce_salt_after_a_suspend(kit):
    sealed = seal(OLD)
    node = kit.node(seal=sealed)
    salt = sealed.wrap(b"")[4:12]
    node.resumed(60.0, 100.0)
    assert sealed.wrap(b"")[4:12] != salt


def test_nodes_with_the_same_key_join_over_encrypted_streams(kit):
    one, other = kit.node(1, seal=seal(OLD)), kit.node(2, seal=seal(OLD, seed=2))
    (ask,) = one.resolved([kit.address(2)], 1.0)
    reply, proof = other.serve(ask.payload, ("10.0.0.1", 40_000), 1.0)
    one.answered(ask.token, reply, 1.1)
    assert one.joined
    kit.answer_pings(proof, other, one, 1.1)
    assert other.member(kit.id(1)) is not None


def test_encrypted_gossip_can_be_decoded_with_the_same_key(kit):
    reader = seal(OLD, seed=9)
    node = kit.node(seal=seal(OLD))
    node.meet(kit.speaker(9), kit.address(9), 1.0)
    sends = [e for e in node.publish(1, b"record", 1.0) if isinstance(e, Send)]
    assert sends
    assert isinstance(wire.decode_message(reader.unwrap(sends[0].data)), GossipMessage)


def changed_over_apart():
    """Returns two nodes that use the new key. The first one had answered the second one with the old key."""
    ring = KeyRing.of([OLD, NEW])
    one, two = Seal(ring, "shoal", Random(1)), Seal(ring, "shoal", Random(2))
    one.ring = ring.use(key_id(NEW))
    one.unwrap(two.wrap(b"ping", HERE), THERE)
    late = one.wrap(b"ack", THERE)
    two.ring = ring.use(key_id(NEW))
    two.unwrap(late, HERE)
    return one, two


def in_new_key(frame):
    return seal(NEW).unwrap(frame) is not None


def test_two_nodes_switch_to_the_new_key_once_each_knows_that_the_other_has_the_key():
    one, two = changed_over_apart()
    one.holders, two.holders = frozenset([THERE]), frozenset([HERE])
    for _ in range(3):
        ping = two.wrap(b"ping", HERE)
        one.unwrap(ping, THERE)
        ack = one.wrap(b"ack", THERE)
        two.unwrap(ack, HERE)
        assert in_new_key(ping)
        assert in_new_key(ack)


def test_node_answers_an_old_key_packet_with_the_new_key_if_the_sender_has_both_keys():
    one, two = changed_over_apart()
    late = two.wrap(b"late", HERE)
    one.holders = frozenset([THERE])
    assert one.unwrap(late, THERE) == b"late"
    assert in_new_key(one.wrap(b"ack", THERE))


def test_node_answers_with_the_old_key_if_the_sender_may_lack_the_new_key():
    one = Seal(KeyRing.of([NEW, OLD]), "shoal", Random(1))
    one.holders = frozenset([HERE])
    sleeper = seal(OLD, seed=2)
    one.unwrap(sleeper.wrap(b"ping"), THERE)
    assert sleeper.unwrap(one.wrap(b"ack", THERE)) == b"ack"
