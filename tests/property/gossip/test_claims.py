"""Merging claims is a join semilattice: all nodes get the same claim, whatever the order and repetition of messages."""

from __future__ import annotations

from functools import reduce
from itertools import permutations
from random import Random

from hypothesis import given
from hypothesis import strategies as st
from shoal.gossip import Identity, Node, Settings
from shoal.gossip.values.member import MemberStatus, Rank
from shoal.gossip.values.precedence import cap_accusers, merge_statuses, precedence_key
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.items import pack_row
from shoal.gossip.wire.messages import MemberRow, SenderStatus

MOST = 3
SUBJECT = b"s" * 16
FRAMES, TELLER, THERE = PlainFrameCodec("shoal"), SenderStatus(b"t" * 16, 1, 0), ("10.2.0.1", 1)


def place(generation: int, incarnation: int) -> tuple[str, int]:
    """Derives the address from the version, because a real owner has one address for each version."""
    return f"10.0.{generation}.{incarnation}", 7931


@st.composite
def claims(draw: st.DrawFn) -> MemberStatus:
    generation, incarnation = draw(st.integers(1, 3)), draw(st.integers(0, 3))
    rank = draw(st.sampled_from(Rank))
    names = draw(st.sets(st.integers(1, 6), max_size=5)) if rank is Rank.SUSPECT else ()
    accusers = tuple(sorted(bytes([name]) * 8 for name in names))
    address = draw(st.sampled_from([place(generation, incarnation), None]))
    refused = tuple(each for each in accusers if draw(st.booleans()))
    return cap_accusers(MemberStatus(SUBJECT, generation, incarnation, rank, address, accusers, refused), MOST)


def joined(one: MemberStatus, other: MemberStatus) -> MemberStatus:
    return merge_statuses(one, other, MOST)


@given(claims(), claims(), claims())
def test_merging_member_statuses_is_idempotent_commutative_and_associative(
    a: MemberStatus, b: MemberStatus, c: MemberStatus
):
    assert joined(a, a) is a
    assert joined(a, b) == joined(b, a)
    assert joined(joined(a, b), c) == joined(a, joined(b, c))
    assert joined(joined(a, b), a) == joined(a, b)
    assert precedence_key(joined(a, b)) == max(precedence_key(a), precedence_key(b))
    assert set(joined(a, b).refused_accusers) <= set(joined(a, b).accusers)


@given(st.lists(claims(), min_size=2, max_size=5))
def test_merging_member_statuses_in_any_order_gives_the_same_status(heard: list[MemberStatus]):
    assert len({reduce(joined, order) for order in permutations(heard)}) == 1


def holder() -> Node:
    """Returns a node that knows the sender of the claims."""
    identity = Identity(node_id=b"n" * 16, generation=1, boot_id=b"b" * 8)
    node = Node(identity, Settings.lan(), Random(1), advertise=("10.1.0.1", 1))
    node._parts.merger.merge_sender_status(TELLER, THERE, 0.0)
    return node


@given(st.lists(claims(), min_size=1, max_size=4), st.randoms(use_true_random=False))
def test_nodes_that_get_the_same_gossip_reordered_and_duplicated_hold_the_same_status(
    heard: list[MemberStatus], chance: Random
):
    packets = [FRAMES.wrap(wire.pack_message(wire.GOSSIP, TELLER, (pack_row(MemberRow(status)),))) for status in heard]
    one, other = holder(), holder()
    for packet in packets:
        one.receive(packet, THERE, 0.0)
    for packet in chance.sample(packets * 2, 2 * len(packets)):
        other.receive(packet, THERE, 0.0)
    held = [node._core.table.get(SUBJECT).status for node in (one, other)]
    assert held[0] == held[1] == reduce(joined, heard)
