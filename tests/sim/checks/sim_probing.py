"""Checks how soon a crashed node is pinged, and that every node is probed regularly (protocol properties P1 and P2)."""

from __future__ import annotations

import math
from collections import defaultdict
from statistics import mean

from shoal.gossip import ChangeKind
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import HEADER_BYTES, PlainFrameCodec
from shoal.gossip.wire.messages import ANY_NODE_ID, Ping
from sim_checks import established_cluster, require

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
    """Crashes a node at a random moment, and returns the delays until it is first pinged and first suspected.

    The delays are in seconds, and the probe interval is one second.
    """
    cluster = established_cluster(count, seed)
    cluster.run(3.0 + 7.0 * cluster.rng.random())
    cluster.observed_changes.clear()
    sent_pings = pings(cluster)
    cluster.crash(0)
    crashed_at, crashed_id = cluster.now, cluster.machines[0].identity.node_id

    is_suspected = cluster.run_until(lambda: bool(cluster.changes_of_kind(ChangeKind.SUSPECTED)), 2.0 * count + 10.0)
    require(is_suspected, "P1 nobody suspects it")
    first_ping_at = min(sent_at for sent_at, _, target_id in sent_pings if target_id == crashed_id)
    first_suspicion_at = cluster.changes_of_kind(ChangeKind.SUSPECTED)[0].at
    return first_ping_at - crashed_at, first_suspicion_at - crashed_at


def first_ping_comes_soon(seed, *, count=3, runs=120):
    """Checks that a crashed node is pinged within two probe intervals (protocol property P1).

    The check simulates `runs` crashes, each in a new cluster of `count` nodes, with the seeds from `seed * runs` on.

    The limits follow from the probe schedule, for N nodes and the probe interval T. The crashed node's neighbour on the
    ring of node ids pings it within 2 T. Each of the N - 2 other nodes pings it once in 2 (N - 2) T. So for large N,
    the first ping comes after 2 / e = 0.74 T on average. In a small cluster it comes earlier.
    """
    first, suspected = zip(*(crash_once(count, seed * runs + run) for run in range(runs)), strict=True)
    require(max(first) <= 2.0, "P1 latest of first pings", max(first))
    # The expected mean is at most 2 / e seconds. Allow three standard errors for chance, given that one sample has a
    # standard deviation below 0.5 s.
    require(mean(first) <= 2 / math.e + 1.5 / math.sqrt(runs), "P1 mean of first pings", mean(first))
    require(mean(first) < mean(suspected) <= 1.2, "P1 mean of first suspicions", mean(suspected))


def everybody_is_probed(seed, *, count=12, newcomers=3):
    """Checks that the failure detector skips no node, even while `newcomers` further nodes join.

    Each of the `count` initial nodes must ping every other node regularly. With N nodes in total and one probe a
    second, two pings of the same node may be at most 2N - 1 seconds apart.
    """
    cluster = established_cluster(count, seed)
    cluster.seeds = [0]
    sent_pings = pings(cluster)
    cluster.run(40.0)
    for _ in range(newcomers):
        cluster.start([cluster.add().index])
        cluster.run(10.0)
    cluster.run(60.0)

    ping_times_by_pair = defaultdict(list)
    for sent_at, sender, target_id in sent_pings:
        if sender < count:
            ping_times_by_pair[sender, cluster.index_of(target_id)].append(sent_at)
    total = count + newcomers
    for (sender, target), times in ping_times_by_pair.items():
        gaps = [later - earlier for earlier, later in zip(times, [*times[1:], cluster.now], strict=True)]
        require(max(gaps) <= 2 * total - 1, "P2 periods between two probes", sender, target, max(gaps))
    require(len(ping_times_by_pair) == count * (total - 1), "P2 all are probed by all", len(ping_times_by_pair))
