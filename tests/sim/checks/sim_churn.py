"""Checks that a node's memory stays bounded while other nodes come and go for a day (protocol property P10)."""

from __future__ import annotations

from collections import Counter
from random import Random

from shoal.gossip import ChangeKind, Settings
from shoal.gossip.simulator.cluster import Network
from sim_checks import demand, rest


def sizes(machine):
    """Returns the size of each collection in a node."""
    node, parts = machine.node, machine.node._parts
    found = {"rows": len(node._core.table), "recent": len(node._core.recent_senders), "queue": len(parts.broadcaster)}
    for name in (
        "broadcaster",
        "sections",
        "prober",
        "responder",
        "stream_sync",
        "sync_server",
        "joiner",
        "vitals",
        "member_updater",
        "suspicions",
        "merger",
        "periodic",
    ):
        part = node._dispatch._periodic_tasks if name == "periodic" else getattr(parts, name)
        for key, value in vars(part).items():
            if isinstance(value, dict | list | set):
                found[f"{name}.{key}"] = len(value)
    return found


def rows_are_bounded(cluster):
    """Checks that no member table has more entries than there have been node ids in the cluster."""
    ids = len(cluster._index_of)
    for machine in cluster.running_machines():
        demand(len(machine.node._core.table) <= ids, "P10 rows <= distinct ids", machine.index)


def churn(seed, *, hours=24.0, count=8, settings=None):
    """P10: simulates a day of crashes, restarts, leaves, replacements and changes.

    Returns the sizes at half time and at the end.

    Half of the nodes are never restarted, because a restart would clear what they have collected.
    """
    settings = settings or Settings.lan(
        probe_interval=10.0,
        probe_timeout=2.0,
        gossip_tick=2.0,
        sync_interval=300.0,
        retry_interval=60.0,
        reap_after=1800.0,
        forget_after=7200.0,
    )
    cluster = rest(count, seed, settings=settings, network=Network(loss=0.02))
    cluster.seeds = [0, 1]
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED})
    chance, end = Random(seed), hours * 3600.0

    def turn():
        index = chance.randrange(count // 2, count)
        machine = cluster.machines[index]
        act = chance.randrange(4)
        if not machine.up:
            cluster.restart(index, moved=chance.random() < 0.2)
        elif act == 0:
            cluster.crash(index)
        elif act == 1:
            cluster.leave(index)
        elif act == 2:
            cluster.reinstall(index)
        else:
            cluster.publish(index, chance.randbytes(300))
        if cluster.now < end:
            cluster.call_later(600.0 * chance.random(), turn)

    turn()
    cluster.run(end / 2)
    rows_are_bounded(cluster)
    middle = biggest(cluster)
    cluster.run(end / 2)
    rows_are_bounded(cluster)
    return middle, biggest(cluster), len(cluster._heap)


def biggest(cluster):
    """Returns the largest size that each internal collection has on any running node, by the collection's name."""
    found = Counter()
    for machine in cluster.running_machines():
        for key, value in sizes(machine).items():
            found[key] = max(found[key], value)
    return found


def stays_flat(seed, **how):
    """Checks that no collection in a node keeps growing while nodes come and go for a day (protocol property P10).

    The check compares the sizes at half time with the sizes at the end. Keyword arguments are passed to `churn`.
    """
    middle, end, events = churn(seed, **how)
    demand(events <= 16 * 8, "P10 timers", events)
    for what, size in end.items():
        # Allow 50 % growth as normal variation. A collection that leaks would double between half time and the end.
        demand(size <= max(1.5 * middle[what], 32), "P10 grows", what, middle[what], size)
