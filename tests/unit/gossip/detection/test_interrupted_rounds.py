"""A probe round can outlast its target's entry, or a pause of this node."""

import pytest
from shoal.gossip import Token
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.messages import MessageFlag, Ping


@pytest.fixture
def probing(kit):
    """A node that has pinged its only member, and the request number."""
    node = kit.node(1)
    node.meets_unknown_senders = True
    node.meet(kit.speaker(2), kit.address(2))
    ((ping, _),) = kit.opened(node.wake(Token(Purpose.PROBE), 1.0), Ping)
    return node, ping.request_id


def ack(kit, request, flags=0):
    return kit.frames.wrap(wire.pack_probe_header(wire.ACK, request, kit.speaker(2), flags, (0, bytes(8), 0, 0, 0)))


def test_forwarded_ack_does_not_restore_a_removed_member(kit, probing):
    node, request = probing
    node._core.table.remove(kit.id(2), 1.1)
    node.receive(ack(kit, request, MessageFlag.RELAYED), kit.address(3), 1.2)
    assert node.member(kit.id(2)) is None


def test_probe_timeout_does_nothing_after_the_target_was_removed(kit, probing):
    node, request = probing
    node.wake(Token(Purpose.DIRECT, number=request), 1.5)
    node.answered(Token(Purpose.FALLBACK, number=request), ack(kit, request), 1.6)
    node._core.table.remove(kit.id(2), 1.7)
    assert node.wake(Token(Purpose.ROUND, number=request), 2.0) == []


def test_node_probes_a_member_again_if_a_process_pause_interrupted_the_probe(kit, probing):
    node, request = probing
    effects = node.lagged(100.0, 101.0)
    for token in (Token(Purpose.DIRECT, number=request), Token(Purpose.PROBE), Token(Purpose.ROUND, number=request)):
        effects += node.wake(token, 101.0)
    assert kit.opened(effects + node.wake(Token(Purpose.PROBE), 103.0), Ping)
