"""Reported as memberlist#371: packets with a forged source address must not make agents flood that address."""

import random
import time

import pytest
from network_lab import PORT
from packet_recorder import HEADERS, Recorder
from shoal.gossip import Rank
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.items import pack_row
from shoal.gossip.wire.messages import MemberRow, SenderStatus

pytestmark = pytest.mark.root

FORGED = 600
# Seconds in which all nodes would probe the victim several times if they believed that it is a member.
AFTERWARDS = 10.0
FRAMES = PlainFrameCodec("shoal")
NAMES = ("one", "two", "three", "four")


@pytest.fixture
def victim(network):
    """Makes a host that answers nothing, not even with an ICMP error."""
    network.drop_where('iifname "victim" meta l4proto { icmp, udp, tcp } drop')
    return network.host("victim")


def forgeries(agent, victim, chance):
    """Yields messages that an attacker can make who knows only the cluster's name and the id of one node."""
    status = agent.status()
    target, generation = bytes.fromhex(status["node_id"]), status["generation"]
    place = (victim.v4, PORT)
    while True:
        speaker = SenderStatus(chance.randbytes(16), generation, 0)
        header = wire.pack_probe_header(wire.PING, chance.getrandbits(64), speaker, 0, (0, bytes(8), 1, 0, 1))
        yield header + wire.pack_ping_target(target, generation, Rank.ALIVE, 0)
        yield header + wire.pack_ping_target(chance.randbytes(16), generation, Rank.ALIVE, 0)
        rows = [pack_row(MemberRow(MemberStatus(chance.randbytes(16), 1, 0, Rank.ALIVE, place))) for _ in range(12)]
        yield wire.pack_message(wire.GOSSIP, speaker, rows)
        yield wire.pack_ping_request(chance.getrandbits(64), speaker, (chance.randbytes(16), generation, 500), place)
        yield wire.pack_message(wire.SYNC, speaker, rows)


def test_packets_with_a_spoofed_source_address_are_not_amplified(spread_out, network, victim, eventually):
    agents = one, *_ = spread_out(*NAMES)
    before = one.rows()
    with Recorder(network.switch, "one") as way_in, Recorder(network.switch, "victim") as heard:
        eventually(lambda: any(frame for frame in way_in.frames), "a recorded packet as the pattern")
        way_in.stop()
        frame = with_source(way_in.frames[0], victim.v4)
        received = 0
        for payload, _ in zip(forgeries(one, victim, random.Random(11)), range(FORGED), strict=False):
            data = FRAMES.wrap(payload)
            way_in.play(lambda _old, data=data: data, frame)
            received += HEADERS + len(data)
            time.sleep(0.005)
        until = time.monotonic() + AFTERWARDS
        eventually(lambda: time.monotonic() > until, "the end of the answers")
        heard.stop()
        sent = sum(len(frame) for frame in heard.frames)
    assert one.status()["gossip"].get("packets of unknown senders", 0) > FORGED / 4, "the forged packets arrived"
    assert sent <= received
    assert len(heard.frames) <= FORGED
    assert {name: row["state"] for name, row in one.rows().items()} == dict.fromkeys(NAMES, "alive")
    assert [agent.states() for agent in agents] == [dict.fromkeys(before, "alive")] * len(NAMES), (
        "no forged node joined"
    )


def with_source(frame, host):
    """Returns the frame with another source address. `play` computes the checksums."""
    return frame[:26] + bytes(map(int, host.split("."))) + frame[30:]
