"""A push with the largest allowed number of forged rows: the agent accepts few of them and continues to answer.

Without the limits, 40 000 rows of 39 bytes kept the event loop of an agent busy for 13 CPU-seconds.
"""

import contextlib
import json
import socket
import struct
import threading
from random import Random

import psutil
import pytest
from shoal.agent.net.tcp import MAX_FRAME_BYTES
from shoal.gossip import Rank
from shoal.gossip.state.rate_limits import NEW_IDS_PER_SENDER_SECOND
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.items import BUCKETS, pack_address, pack_bucket_hashes, pack_row
from shoal.gossip.wire.messages import MemberRow, SenderStatus

FRAMES = PlainFrameCodec("shoal")
ROWS = 26_000
PUSHES = 3
# The agent's CPU time in seconds, because a busy machine stretches the wall time. Without limits, a push takes 10 s.
SLOWEST_ANSWER = 0.5


def speaker(agent):
    status = agent.status()
    return SenderStatus(bytes.fromhex(status["node_id"]), status["generation"], 0)


def address_of(agent):
    host, _, port = agent.address.rpartition(":")
    return host, int(port)


def push(member, count, seed):
    """Returns a push of invented rows in the name of a member."""
    chance = Random(seed)
    rows = [
        pack_row(MemberRow(MemberStatus(chance.randbytes(16), 5, 0, Rank.ALIVE, ("127.0.9.1", 1 + n))))
        for n in range(count)
    ]
    return FRAMES.wrap_stream(wire.pack_message(wire.PUSH, speaker(member), [*rows, pack_address(address_of(member))]))


@pytest.fixture
def joined(agents, eventually):
    """Starts an agent that joins another one, and returns it when that one shows it."""

    def start(name, seed):
        agent = agents(name, gossip={"seeds": [seed.address]}).start().ready()
        eventually(lambda: seed.states().get(name) == "alive")
        return agent

    return start


def send(to, frame):
    with socket.create_connection(address_of(to), timeout=30) as stream:
        stream.sendall(struct.pack("<I", len(frame)) + frame)
        with contextlib.suppress(OSError):
            return len(stream.recv(4096))
    return 0


class Asking(threading.Thread):
    """Asks an agent for its status continuously, and records how long it worked until each answer."""

    def __init__(self, agent):
        super().__init__(daemon=True)
        self._client = agent.client()
        self._process = psutil.Process(agent.process.pid)
        self._ended = threading.Event()
        self.took = []

    def run(self):
        while not self._ended.wait(0.01):
            begin = self._worked()
            self._client.status()
            self.took.append(self._worked() - begin)

    def _worked(self):
        return sum(self._process.cpu_times()[:2])

    def end(self):
        self._ended.set()
        self.join()
        return max(self.took)


def test_agent_stays_responsive_during_a_flood_of_forged_members(agents, joined, eventually):
    one = agents("one").start().ready()
    liar = joined("liar", one)
    asking = Asking(one)
    asking.start()
    for seed in range(PUSHES):
        assert send(one, push(liar, ROWS, seed))
    eventually(lambda: "members.refused" in one.output())
    assert asking.end() < SLOWEST_ANSWER
    assert len(one.rows()) <= 2 + (PUSHES + 1) * NEW_IDS_PER_SENDER_SECOND
    assert one.output().count("members.refused") == 1, "logged once a minute"
    assert one.stop() == 0
    kept = json.loads((one.state / "peers.json").read_text()) if (one.state / "peers.json").exists() else []
    assert "127.0.9.1" not in json.dumps(kept), "addresses that never answered are not stored"


def test_leave_message_from_an_unverified_unknown_sender_is_ignored(agents, joined, eventually):
    one = agents("one").start().ready()
    two = joined("two", one)
    before, stranger = speaker(two), SenderStatus(b"\7" * 16, 1, 0)
    left = pack_row(MemberRow(MemberStatus(*before, Rank.LEFT, address_of(two))))
    for kind in (wire.SYNC, wire.PUSH):
        body = [pack_bucket_hashes([0] * BUCKETS), left, pack_address(("127.0.0.1", 9))]
        assert send(one, FRAMES.wrap_stream(wire.pack_message(kind, stranger, body)))
    eventually(lambda: one.status()["gossip"].get("streams with an unproven address") == 2)
    assert one.states() == {"one": "alive", "two": "alive"}
    assert speaker(two) == before


def test_frame_above_the_size_limit_is_refused(agents, eventually):
    one = agents("one", node={"state_dir": ""}).start().ready()
    frame = push(one, MAX_FRAME_BYTES // 39, 1)
    assert len(frame) > MAX_FRAME_BYTES
    with contextlib.suppress(OSError):
        assert send(one, frame) == 0
    eventually(lambda: "packet.refused" in one.output())
    assert set(one.states()) == {"one"}
