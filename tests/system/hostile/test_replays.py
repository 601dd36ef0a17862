"""Packets of the cluster's members are recorded and sent to an agent again, with their original source addresses.

They arrive late, in another order, truncated, extended, or with flipped bits.
"""

import random
import time

import psutil
import pytest
from packet_recorder import Recorder
from shoal.gossip import key_text

pytestmark = pytest.mark.root

KEY = key_text(bytes([7]) * 32)
NAMES = ("one", "two", "three", "four")
# Memory that the first use of rarely used code may need. A leak of each datagram would be more.
GROWTH_BYTES = 4 << 20
PLAYED = 3000
# An agent accepts 250 valid packets a second from one source, and the members need some of them.
PACE_SECONDS = 0.01
# Seconds in which all nodes probe each other several times.
CALM = 5.0


@pytest.fixture(params=[pytest.param("plain", marks=pytest.mark.long), "sealed"])
def gossip(request, directory):
    if request.param == "plain":
        return {}
    path = directory / "our.key"
    path.touch(0o600)
    path.write_text(KEY)
    return {"key_file": str(path)}


def facts(agents):
    """Returns what must not change: each agent's facts about all nodes."""
    return [
        {
            name: (row["node_id"], row["state"], row["addr"], row["generation"], row["incarnation"], row.get("labels"))
            for name, row in agent.rows().items()
        }
        for agent in agents
    ]


def settled(agents):
    seen = facts(agents)
    return all(each == seen[0] for each in seen) and {fact[1] for fact in seen[0].values()} == {"alive"}


def memory(agent):
    return psutil.Process(agent.process.pid).memory_info().rss


def gossip_counters(agent):
    return agent.status()["gossip"]


def refused(agent):
    return sum(count for what, count in gossip_counters(agent).items() if what.startswith(("refused", "malformed")))


@pytest.fixture
def recorded(spread_out, network, gossip, eventually):
    """Returns an idle cluster and the recorded packets of label changes, a death, a return and a leave."""
    agents = one, two, three, four = spread_out(*NAMES, gossip=gossip)
    with Recorder(network.switch, "one") as recorder:
        for mark, agent in enumerate((two, three, four) * 3):
            agent.call("labels_set", {"labels": {"mark": mark}})
            eventually(lambda a=agent, m=mark: one.rows()[a.name]["labels"].get("mark") == m, "the label")
        three.kill()
        assert four.stop() == 0
        eventually(
            lambda: one.states() == two.states() == dict(zip(NAMES, ("alive", "alive", "dead", "left"), strict=True))
        )
        for agent in (three, four):
            agent.start().ready()
        eventually(lambda: settled(agents), "all agents to be alive again")
        until = time.monotonic() + CALM
        eventually(lambda: time.monotonic() > until, "an idle cluster")
        recorder.stop()
        assert len(recorder.frames) > 30
        yield agents, recorder


def damages(chance):
    def flip(payload):
        flipped = bytearray(payload)
        for _ in range(chance.choice((1, 1, 2, 8))):
            place = chance.randrange(8 * len(flipped))
            flipped[place // 8] ^= 1 << place % 8
        # Two flips of the same bit cancel each other.
        return bytes(flipped) if flipped != payload else payload[1:]

    return {
        "cut": lambda payload: payload[: chance.randrange(len(payload))],
        "flipped": flip,
        "longer": lambda payload: payload + chance.randbytes(chance.randrange(1, 1400 - len(payload))),
        "twice": lambda payload: (2 * payload)[:1400],
        "without its head": lambda payload: payload[chance.randrange(1, len(payload)) :],
    }


def replayed(agents, recorder, chance):
    """Sends the recorded packets unchanged: in order, in reverse and in random order."""
    one = agents[0]
    counted, played = gossip_counters(one).get("refused: replayed", 0), 0
    for order in (list(recorder.frames), recorder.frames[::-1], chance.choices(recorder.frames, k=PLAYED // 2)):
        for frame in order:
            recorder.play(bytes, frame)
            played += 1
            time.sleep(PACE_SECONDS)
    if one.status()["encryption"]:
        assert gossip_counters(one)["refused: replayed"] - counted > 0.95 * played


def damaged(agents, recorder, chance, count, eventually):
    """Sends damaged packets; the agent must count nearly all of them as refused."""
    one, counted = agents[0], refused(agents[0])
    kinds = list(damages(chance).values())
    frames = [frame for frame in recorder.frames if len(frame) < 1300]
    for number in range(count):
        recorder.play(kinds[number % len(kinds)], chance.choice(frames))
        if number % 50 == 0:
            one.status()
    eventually(lambda: refused(one) - counted > 0.95 * count, "all damaged packets to be refused")


def test_repeated_and_damaged_packets_change_nothing(recorded, watch, throughout, eventually):
    agents, recorder = recorded
    one, chance = agents[0], random.Random(6)
    watching = [watch(agent) for agent in agents]
    before = facts(agents)
    damaged(agents, recorder, chance, PLAYED // 3, eventually)
    held = memory(one)
    damaged(agents, recorder, chance, PLAYED, eventually)
    replayed(agents, recorder, chance)
    throughout(CALM, lambda: facts(agents) == before, "unchanged facts")
    assert memory(one) - held < GROWTH_BYTES
    told = {event["event"] for seen in watching for event in seen.events}
    assert told.isdisjoint({"failed", "left", "replaced", "joined", "refuted", "suspected"}), told
    assert "Traceback" not in one.output()
    # The agent still accepts new information.
    agents[1].call("labels_set", {"labels": {"mark": "new"}})
    eventually(lambda: one.rows()["two"]["labels"].get("mark") == "new", "the new label")
