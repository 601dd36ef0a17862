"""Checks how soon a crashed node is pinged, and that every node is probed regularly (protocol properties P1 and P2)."""

from __future__ import annotations

import math
from collections import defaultdict
from statistics import mean

from shoal.gossip import ChangeKind
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import HEADER_BYTES, PlainFrameCodec
from shoal.gossip.wire.messages import ANY_NODE_ID, Ping
from sim_checks import demand, rest

FRAMES = PlainFrameCodec("shoal")


def pings(cluster):
    """Starts recording the pings that the nodes send to known members, and returns the list that receives the records.

    Each record is (time, the sender's index, the target's node id).
    """
    seen = []

    def tap(machine, data, _to):
        message = wire.decode_message(FRAMES.unwrap(data)) if data[HEADER_BYTES] == wire.PING else None
        if isinstance(message, Ping) and message.target != ANY_NODE_ID:
            seen.append((cluster.now, machine.index, message.target))

    cluster.tap = tap
    return seen


def crash_once(count, seed):
    """Returns the probe intervals from a crash to the first ping at that node, and to the first suspicion."""
    cluster = rest(count, seed)
    cluster.run(3.0 + 7.0 * cluster.rng.random())
    cluster.observed_changes.clear()
    seen = pings(cluster)
    cluster.crash(0)
    at, target = cluster.now, cluster.machines[0].identity.node_id
    demand(
        cluster.run_until(lambda: bool(cluster.changes_of_kind(ChangeKind.SUSPECTED)), 2.0 * count + 10.0),
        "P1 nobody suspects it",
    )
    return min(when for when, _, whom in seen if whom == target) - at, cluster.changes_of_kind(ChangeKind.SUSPECTED)[
        0
    ].at - at


def first_ping_comes_soon(seed, *, count=3, runs=120):
    """Checks that a crashed node is pinged within two probe intervals (protocol property P1).

    The check simulates `runs` crashes, each in a new cluster of `count` nodes, with the seeds from `seed * runs` on.

    The limits follow from the probe schedule, for N nodes and the probe interval T. The crashed node's neighbour on the
    ring of node ids pings it within 2 T. Each of the N - 2 other nodes pings it once in 2 (N - 2) T. So for large N,
    the first ping comes after 2 / e = 0.74 T on average. In a small cluster it comes earlier.
    """
    first, suspected = zip(*(crash_once(count, seed * runs + run) for run in range(runs)), strict=True)
    demand(max(first) <= 2.0, "P1 latest of first pings", max(first))
    # Let the mean exceed its expected value by three standard errors. The standard deviation of the time until the
    # first ping is below half a probe interval.
    demand(mean(first) <= 2 / math.e + 1.5 / math.sqrt(runs), "P1 mean of first pings", mean(first))
    demand(mean(first) < mean(suspected) <= 1.2, "P1 mean of first suspicions", mean(suspected))


def everybody_is_probed(seed, *, count=12, newcomers=3):
    """P2: every node probes every other one within 2N - 1 periods, where N counts all nodes seen in that time."""
    cluster = rest(count, seed)
    cluster.seeds = [0]
    seen = pings(cluster)
    cluster.run(40.0)
    for _ in range(newcomers):
        cluster.start([cluster.add().index])
        cluster.run(10.0)
    cluster.run(60.0)
    limit = 2 * (count + newcomers) - 1
    turns = defaultdict(list)
    for when, sender, whom in seen:
        if sender < count:
            turns[sender, cluster.index_of(whom)].append(when)
    for (sender, target), moments in turns.items():
        gaps = [after - before for before, after in zip(moments, [*moments[1:], cluster.now], strict=True)]
        demand(max(gaps) <= limit, "P2 periods between two probes", sender, target, max(gaps))
    demand(len(turns) == count * (count + newcomers - 1), "P2 all are probed by all", len(turns))
