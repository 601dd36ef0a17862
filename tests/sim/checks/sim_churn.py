"""Checks that a node's memory stays bounded while other nodes come and go for a day (protocol property P10)."""

from __future__ import annotations

from collections import Counter
from random import Random

from shoal.gossip import ChangeKind, Settings
from shoal.gossip.simulator.cluster import Network
from sim_checks import established_cluster, require

# The parts of the gossip implementation whose dicts, lists and sets are watched for memory leaks.
_MEASURED_COMPONENTS = (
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
)


def sizes(machine):
    """Returns the length of each dict, list and set inside one node's gossip implementation, by attribute name."""
    node, parts = machine.node, machine.node._parts
    lengths = {"rows": len(node._core.table), "recent": len(node._core.recent_senders), "queue": len(parts.broadcaster)}
    for name in _MEASURED_COMPONENTS:
        component = node._dispatch._periodic_tasks if name == "periodic" else getattr(parts, name)
        for attribute, value in vars(component).items():
            if isinstance(value, dict | list | set):
                lengths[f"{name}.{attribute}"] = len(value)
    return lengths


def check_member_table_sizes(cluster):
    """Checks that no node's member table has more entries than the number of node ids that have ever existed."""
    ids = len(cluster._index_of)
    for machine in cluster.running_machines():
        require(len(machine.node._core.table) <= ids, "P10 rows <= distinct ids", machine.index)


def churn(seed, *, hours=24.0, count=8, settings=None):
    """Simulates `hours` of random crashes, restarts, leaves, reinstalls and updates, to reveal memory leaks.

    Returns the sizes of the nodes' internal collections at half time, their sizes at the end, and the number of events
    that are still scheduled in the simulator.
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
    cluster = established_cluster(count, seed, settings=settings, network=Network(loss=0.02))
    cluster.seeds = [0, 1]
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED})
    duration = hours * 3600.0

    _keep_disturbing_nodes(cluster, count, Random(seed), duration)
    cluster.run(duration / 2)
    check_member_table_sizes(cluster)
    sizes_at_half_time = largest_collection_sizes(cluster)
    cluster.run(duration / 2)
    check_member_table_sizes(cluster)
    return sizes_at_half_time, largest_collection_sizes(cluster), len(cluster._heap)


def _keep_disturbing_nodes(cluster, count, rng, until):
    """Applies a random action to one of the `count` nodes, and repeats at random intervals until the time `until`."""
    # Pick the node from the second half of the cluster. The other nodes must never restart, so that their memory leaks
    # can pile up.
    index = rng.randrange(count // 2, count)
    action = rng.randrange(4)
    if not cluster.machines[index].up:
        cluster.restart(index, moved=rng.random() < 0.2)
    elif action == 0:
        cluster.crash(index)
    elif action == 1:
        cluster.leave(index)
    elif action == 2:
        cluster.reinstall(index)
    else:
        cluster.publish(index, rng.randbytes(300))
    if cluster.now < until:
        cluster.call_later(600.0 * rng.random(), _keep_disturbing_nodes, cluster, count, rng, until)


def largest_collection_sizes(cluster):
    """Returns the largest size that each internal collection has on any running node, by the collection's name."""
    largest_sizes = Counter()
    for machine in cluster.running_machines():
        for key, value in sizes(machine).items():
            largest_sizes[key] = max(largest_sizes[key], value)
    return largest_sizes


def stays_flat(seed, **churn_options):
    """Checks that no collection in a node keeps growing while nodes come and go for a day (protocol property P10).

    The check compares the sizes at half time with the sizes at the end. Keyword arguments are passed to `churn`.
    """
    half_time_sizes, final_sizes, events = churn(seed, **churn_options)
    require(events <= 16 * 8, "P10 timers", events)
    for name, size in final_sizes.items():
        # Allow 50 % growth as normal variation. A collection that leaks would double between half time and the end.
        require(size <= max(1.5 * half_time_sizes[name], 32), "P10 grows", name, half_time_sizes[name], size)
