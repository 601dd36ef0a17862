from shoal.gossip import Send
from shoal.gossip.wire.frames import DATAGRAM_BYTES, SEAL_BYTES


def met(kit, told):
    one, two = kit.node(1), kit.node(2)
    told(one, kit.row(2), now=1.0)
    told(two, kit.row(1), now=1.0)
    return one, two


def test_peer_acks_both_small_and_full_size_diagnostic_pings(kit, told):
    one, two = met(kit, told)
    for full in (False, True):
        number, (ping,) = one.echo(kit.id(2), 2.0, full=full)
        assert ping.to == kit.address(2)
        assert (len(ping.data) + SEAL_BYTES - 4 == DATAGRAM_BYTES) is full
        assert one.echoed(number) is False
        ack = next(e for e in two.receive(ping.data, kit.address(1), 2.0) if isinstance(e, Send))
        assert len(ack.data) <= len(ping.data)
        one.receive(ack.data, kit.address(2), 2.1)
        assert (one.echoed(number), one.echoed(number)) == (True, False)


def test_an_unanswered_echo_request_does_not_make_its_target_a_suspect(kit, told):
    one, _two = met(kit, told)
    number, _effects = one.echo(kit.id(2), 2.0, full=False)
    one.echo(kit.id(2), 600.0, full=True)
    assert one.suspected == 0
    assert one.echoed(number) is False


def test_unknown_nodes_and_the_node_itself_get_no_echo_request(kit):
    one = kit.node(1)
    assert one.echo(kit.id(7), 1.0, full=False) == (None, [])
    assert one.echo(kit.id(1), 1.0, full=False) == (None, [])
