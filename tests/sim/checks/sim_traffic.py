"""Measures the traffic that nodes send when idle and during faults, and checks its limits (protocol property P6)."""

from __future__ import annotations

from shoal.gossip.simulator.cluster import Network
from sim_checks import established_cluster, require

# A node may send at most this many bytes per second during a fault. Gossip sends up to 1228 bytes to 3 nodes, 5 times a
# second. The factor 2 allows as much again for pings, acks and relayed pings.
MAX_BYTES = 2 * 5 * 3 * 1228
# This higher limit, in bytes per second, applies to a node with a long backlog of updates. Such a node gossips to four
# times as many peers as usual.
MAX_BYTES_OF_LONG_QUEUE = 4 * MAX_BYTES
# This limit, in bytes per second, applies after many nodes have crashed or been cut off. It is lower than the limit
# under packet loss, because fewer peers are left whose pings a node must answer.
MAX_BYTES_OF_DEATHS = 3 * MAX_BYTES
# Maximum bytes and packets per second that a node sends in an idle cluster.
IDLE_BYTES, IDLE_PACKETS = 221, 2.05


def traffic(cluster, seconds):
    """Runs the cluster for `seconds`, and returns what each node sent per second: (UDP bytes, packets, TCP bytes)."""
    before = [(m.bytes_out, m.packets_out, m.stream_bytes_out) for m in cluster.machines]
    cluster.run(seconds)
    after = [(m.bytes_out, m.packets_out, m.stream_bytes_out) for m in cluster.machines]
    return [
        tuple((new - old) / seconds for new, old in zip(one, other, strict=True))
        for one, other in zip(after, before, strict=True)
    ]


def heavy_loss(cluster):
    cluster.network = Network(loss=0.4)


def halves(cluster):
    cluster.partition(range(16), range(16, 32))


def blocked_udp(cluster):
    cluster.partitions.block([0], range(32), streams=False)
    cluster.partitions.block(range(32), [0], streams=False)


def one_way(cluster):
    cluster.partitions.block(range(8), range(32))


def half_dead(cluster):
    for index in range(len(cluster.machines) // 2):
        cluster.crash(index)


def stalled(cluster):
    for index in range(8):
        cluster.stall(index, 10.0, working=1.0, until=120.0)


def twin(cluster):
    cluster.start([cluster.clone(3).index])


def doubled(cluster):
    cluster.network = Network(duplicated=0.5, reordered=0.5, max_reorder_delay=3.0)


FAULTS = [heavy_loss, halves, blocked_udp, one_way, half_dead, stalled, twin, doubled]


def is_bounded(seed, *, fault, count=32):
    """Checks that each node's traffic stays below a limit during a fault (protocol property P6).

    `fault(cluster)` injects the fault. Two minutes after the network is repaired, the mean traffic must be back near
    its idle level.
    """
    cluster = established_cluster(count, seed, record=bytes(440))
    cluster.seeds = [0, 1]
    cluster.run(5.0)
    fault(cluster)
    # Measure the traffic in 30 windows of 3 s while the fault lasts.
    for _ in range(30):
        for octets, _, streams in traffic(cluster, 3.0):
            require(octets <= MAX_BYTES and streams <= MAX_BYTES, "P6 bytes in a fault", octets, streams)
    cluster.heal()
    cluster.network = Network()
    cluster.run(120.0)
    octets = sum(octets for octets, _, _ in traffic(cluster, 20.0)) / len(cluster.running_machines())
    require(octets <= IDLE_BYTES + 30, "P6 bytes after a fault", octets)
