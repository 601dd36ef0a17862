"""P1 and P2: the time until a crashed node is first pinged, and the longest time without a probe."""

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
    """Returns a list that collects every ping to a member as it is sent: (time, sender's index, target's id)."""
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
    """P1, over `runs` crashes with the seeds from `seed * runs` on.

    The next node on the ring pings the crashed one within 2 T. Each of the N - 2 others does so once in 2 (N - 2) T.
    For large N, the first ping comes after 2 / e = 0.74 T on average, and earlier in a small cluster.
    """
    first, suspected = zip(*(crash_once(count, seed * runs + run) for run in range(runs)), strict=True)
    demand(max(first) <= 2.0, "P1 latest of first pings", max(first))
    # Allows three standard errors; the standard deviation of the first ping is below 0.5 T.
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
