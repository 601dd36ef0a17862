"""Calls between agents: gossip carries them over encrypted streams and does not interpret them."""

import pytest
from shoal.gossip.values.effects import AnswerCall, ConnectionRefused, TimedOut
from shoal.gossip.values.errors import UnknownNode
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.items import pack_address, pack_call_body


@pytest.fixture
def pair(kit):
    """Returns two nodes that know each other."""
    one, two = kit.node(1), kit.node(2)
    one.meet(kit.speaker(2), kit.address(2))
    two.meet(kit.speaker(1), kit.address(1))
    return one, two


def answers(effects):
    return [effect for effect in effects if isinstance(effect, AnswerCall)]


def test_a_call_between_nodes_delivers_the_sender_id_and_returns_the_reply(kit, pair):
    one, two = pair
    to, frame, number = one.call(kit.id(2), b"question")
    assert to == kit.address(2)
    reply, effects = two.serve(frame, kit.address(1), 1.0)
    assert (reply, answers(effects)) == (None, [AnswerCall(kit.id(1), number, b"question")])
    assert one.called(kit.id(2), number, two.reply(number, b"answer", kit.address(1))) == b"answer"


def test_call_returns_none_after_a_network_failure_or_an_invalid_reply(kit, pair):
    one, two = pair
    _, _, number = one.call(kit.id(2), b"question")
    for outcome in (ConnectionRefused(), TimedOut(), b"junk", two.reply(number + 1, b"answer", kit.address(1))):
        assert one.called(kit.id(2), number, outcome) is None
    assert one.called(kit.id(3), number, two.reply(number, b"answer", kit.address(1))) is None


def test_a_call_of_an_unknown_sender_is_refused(kit):
    node = kit.node(1)
    call = kit.frames.wrap(
        wire.pack_message(wire.CALL, kit.speaker(9), [pack_call_body(b"x"), pack_address(kit.address(9))])
    )
    reply, effects = node.serve(call, kit.address(9), 1.0)
    assert (reply, answers(effects)) == (None, [])
    assert node.counters["calls of strangers"] == 1


def test_a_call_with_a_members_id_from_another_host_is_ignored(kit, pair):
    _, two = pair
    call = kit.frames.wrap(
        wire.pack_message(wire.CALL, kit.speaker(1), [pack_call_body(b"x"), pack_address(kit.address(7))])
    )
    assert answers(two.serve(call, kit.address(6), 1.0)[1]) == []


def test_a_call_without_a_body_is_ignored_and_a_call_to_an_unknown_node_raises(kit, pair):
    one, two = pair
    call = kit.frames.wrap(wire.pack_message(wire.CALL, kit.speaker(1), [pack_address(kit.address(1))]))
    assert answers(two.serve(call, kit.address(1), 1.0)[1]) == []
    with pytest.raises(UnknownNode):
        one.call(kit.id(9), b"question")
