"""Packets from outside the cluster are only counted, and logged once a minute."""

from __future__ import annotations

from random import Random

import pytest
from shoal.gossip import KeyRing, Note, Seal, Settings
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import MAGIC, PlainFrameCodec
from shoal.gossip.wire.messages import PlainMessage

HTTP = b"GET / HTTP/1.1\r\nHost: 10.0.0.1:7931\r\n\r\n"


def said(kit) -> bytes:
    """Returns a complete message, as a node of another cluster would send it."""
    return wire.pack_message(wire.GOSSIP, kit.speaker(9), ())


def sealed(kit, key: bytes = b"k" * 32, cluster: str = "shoal") -> bytes:
    return Seal(KeyRing.of([key]), cluster, Random(1)).wrap(said(kit))


STRANGE = {
    "http": (lambda _kit: HTTP, "frame magic"),
    "random": (lambda _kit: Random(7).randbytes(300), "frame magic"),
    "nothing": (lambda _kit: b"", "frame magic"),
    "another version": (lambda _kit: MAGIC + b"\x09" + bytes(60), "frame version"),
    "another cluster": (lambda kit: PlainFrameCodec("reef").wrap(said(kit)), "wrong key or cluster"),
    "sealed": (sealed, "wrong key or cluster"),
    "our header and junk": (lambda _kit: MAGIC + b"\x01\x00" + Random(7).randbytes(90), "wrong key or cluster"),
}


@pytest.fixture(params=["datagram", "stream"])
def take(request):
    """`take(node, data, source, now)`: delivers data as a datagram or a request, which gets no answer.

    Returns the effects.
    """

    def take(node, data, source, now):
        if request.param == "datagram":
            return node.receive(data, source, now)
        reply, effects = node.serve(data, source, now)
        assert reply is None
        return effects

    return take


@pytest.mark.parametrize("kind", STRANGE)
def test_a_foreign_packet_is_counted_and_logged_once_a_minute_with_its_source(kit, take, kind):
    make, place = STRANGE[kind]
    node = kit.node(1)
    before = (list(node.members()), node.isolated, node.joined)
    effects = [
        (now, take(node, make(kit), kit.address(20 + number), now))
        for number, now in enumerate((1.0, 1.1, 30.0, 60.9, 61.0, 61.1, 120.9, 121.1))
    ]
    notes = [(now, note) for now, found in effects for note in found]
    assert [now for now, _ in notes] == [1.0, 61.0, 121.1]
    assert [type(note) for _, note in notes] == [Note] * 3
    assert [note.event for _, note in notes] == ["packet.refused"] * 3
    assert [note.fields["source"] for _, note in notes] == ["10.0.0.20:7931", "10.0.0.24:7931", "10.0.0.27:7931"]
    assert node.counters[f"refused: {place}"] == len(effects)
    assert (list(node.members()), node.isolated, node.joined) == before


@pytest.mark.parametrize("kind", ["http", "random", "another cluster", "plain"])
def test_a_node_with_a_key_counts_foreign_and_plain_packets_and_logs_them_once_a_minute(kit, take, kind):
    make = {"plain": lambda kit: kit.frames.wrap(said(kit)), **{name: made for name, (made, _) in STRANGE.items()}}[
        kind
    ]
    seal = Seal(KeyRing.of([b"o" * 32]), "shoal", Random(2))
    node = kit.node(1, seal=seal)
    found = [take(node, data, kit.address(9), now) for now in (1.0, 59.0, 61.5) for data in (make(kit), make(kit))]
    assert [len(effects) for effects in found] == [1, 0, 0, 0, 1, 0]
    assert sum(count for what, count in node.counters.items() if what.startswith("refused")) == 6
    assert len(list(node.members())) == 1


def test_an_ipv6_source_is_logged_in_brackets(kit):
    (note,) = kit.node(1).receive(HTTP, ("fd00::7", 7931), 1.0)
    assert note.fields["source"] == "[fd00::7]:7931"


def test_a_source_that_is_refused_over_udp_and_tcp_is_logged_once(kit):
    node = kit.node(1)
    assert node.receive(HTTP, kit.address(9), 1.0)
    assert node.serve(HTTP, kit.address(9), 2.0) == (None, [])


def test_a_node_never_answers_packets_from_another_cluster(kit):
    """The node of the other cluster answers none of the packets that a node may send first."""
    here = kit.node(1)
    there = kit.node(2, Settings.lan(cluster="reef"))
    first = here.receive(kit.gossip(9), kit.address(9), 1.0)  # the node now knows a member, so it has something to send
    assert first
    packets = [PlainFrameCodec("shoal").wrap(said(kit)), kit.gossip(9), *(e.data for e in first if hasattr(e, "data"))]
    effects = [effect for data in packets for effect in there.receive(data, kit.address(1), 1.0)]
    assert [type(effect) for effect in effects] == [Note]
    assert len(list(there.members())) == 1


@pytest.mark.parametrize("fixed_part", [b"", b"\x01", b"\xff" * 21])
def test_a_message_type_of_a_later_version_is_counted_but_not_logged(kit, take, fixed_part):
    """A new type may have a fixed part after the header, as pings have. It must not be read as items."""
    node = kit.node(1)
    frame = kit.frames.wrap(wire.pack_message(200, kit.speaker(9), [fixed_part]))
    assert take(node, frame, kit.address(9), 1.0) == []
    assert node.counters == {"malformed: message type": 1}


@pytest.mark.parametrize("kind", PlainMessage.__subclasses__())
def test_message_classes_use_slots_and_have_no_instance_dict(kind):
    """A subclass without `__slots__` would make each received message larger, and mutable."""
    assert not hasattr(kind(0, None, 0, None), "__dict__")
