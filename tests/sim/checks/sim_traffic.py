"""P6: bytes and packets that nodes send, idle and during faults."""

from __future__ import annotations

from shoal.gossip.simulator.cluster import Network
from sim_checks import demand, rest

# Bytes a second: full packets to all receivers at each gossip tick, and as much for pings, acks and relays.
MAX_BYTES = 2 * 5 * 3 * 1228
# A long queue of rows has four times the receivers. Deaths and splits leave fewer pings to answer than loss does.
MAX_BYTES_OF_LONG_QUEUE, MAX_BYTES_OF_DEATHS = 4 * MAX_BYTES, 3 * MAX_BYTES
IDLE_BYTES, IDLE_PACKETS = 221, 2.05


def traffic(cluster, seconds):
    """Returns the bytes, packets and TCP bytes that each node sends per second."""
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
    """P6: the bytes of each node are limited during a fault, and as low as idle some time after it."""
    cluster = rest(count, seed, record=bytes(440))
    cluster.seeds = [0, 1]
    cluster.run(5.0)
    fault(cluster)
    for _ in range(30):
        for octets, _, streams in traffic(cluster, 3.0):
            demand(octets <= MAX_BYTES and streams <= MAX_BYTES, "P6 bytes in a fault", octets, streams)
    cluster.heal()
    cluster.network = Network()
    cluster.run(120.0)
    octets = sum(octets for octets, _, _ in traffic(cluster, 20.0)) / len(cluster.running_machines())
    demand(octets <= IDLE_BYTES + 30, "P6 bytes after a fault", octets)
