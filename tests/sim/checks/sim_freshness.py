"""Measures how fast a change in a node's resource usage reaches the other nodes, and how much traffic that takes.

The tests of protocol property P19 and `tests/bench/freshness.py` use this module. An *owner* is a node whose usage
changes, and an *observer* is a node at which the arrival of the changes is timed.
"""

from __future__ import annotations

import statistics
from collections import Counter
from random import Random
from typing import NamedTuple

from shoal.agent.node.claims.usage_section import encode_usage, publish_interval_seconds
from shoal.agent.node.runtime_section import RuntimesPayload
from shoal.gossip import ChangeKind, SectionKind
from shoal.gossip.values.effects import Changed
from shoal.placement.nodes.runtimes import Runtime
from shoal.placement.resources.stock import Holder
from shoal.placement.resources.usage import GpuUsage, Shape, Usage
from sim_checks import false_deaths, rest

CLAIMS = SectionKind.CLAIMS
_OBSERVERS = 40
# Seconds for which the simulation continues after the last change. A change that has still not arrived by then is
# counted as if it arrived at that moment.
_TAIL_SECONDS = 6.0


def claims_of_a_busy_node(serial, chance):
    """Returns the section of a node with 8 linked GPUs, which jobs of three users fill."""
    sizes = chance.choice(((4, 4), (4, 2, 1), (2, 2, 2, 1), (4, 1, 1, 1, 1), (2, 2, 1, 1, 1, 1)))
    jobs = [Shape(1000 * size, 4000 * chance.randint(1, 4), 8192 * chance.randint(1, 12), False) for size in sizes]
    held = {
        f"student{number}": (("cpus", job.cpus_milli), ("gpus", job.gpu_milli), ("memory", job.memory_mb))
        for number, job in zip(chance.sample(range(40), 3), jobs, strict=False)
    }
    usage = Usage(
        serial=serial,
        gpus=tuple(GpuUsage(at, 0, 1000, 81920) if at < sum(sizes) else GpuUsage(at, 0, 0, 0, 300) for at in range(8)),
        claimed=(("cpus", sum(job.cpus_milli for job in jobs)), ("memory", sum(job.memory_mb for job in jobs))),
        foreign_mb=chance.randrange(2000, 30_000),
        claims=len(jobs),
        shapes=tuple(Counter(jobs).most_common()),
        holders=tuple(Holder(user, ("cpus", "gpus", "memory")) for user in held),
        links="c" * 28,
        held=tuple(held.items()),
    )
    return encode_usage(usage)


def workers_of_a_node(owner, serial, count):
    """Returns the encoded list of workers that the node `owner` would gossip if it ran `count` actors.

    Each increment of `serial` replaces the oldest actor in the list with a new actor.
    """
    workers = []
    for number in range(serial, serial + count):
        chance = Random(f"{owner} {number}")
        instance, claim_id, port = chance.randbytes(6).hex(), chance.randbytes(8).hex(), chance.randrange(1 << 16)
        started, handle = 1_700_000_000_000 + 997 * number, f"tcp://10.0.0.1:{port}"
        workers.append(
            Runtime(name="actor", instance=instance, handle=handle, user="ann", claim_id=claim_id, started=started)
        )
    return RuntimesPayload(tuple(workers)).encode()


class Freshness(NamedTuple):
    """The measured delays of gossiped changes, in seconds, and the traffic that a node sent per second.

    A delay lasts from a change until an observing node has received that change or a later one. The byte rates include
    both UDP and TCP.
    """

    median_s: float
    p99_s: float
    longest_s: float
    mean_bytes_s: float
    most_bytes_s: float
    packets_s: float
    false_deaths: int


class BusyCluster:
    """A simulated cluster in which the nodes' resource usage changes at random times, `rate` times a second in total.

    Args:
        owners: The indexes of the nodes whose usage changes. The default is all nodes.
        directly: If False, the nodes spread changes by ordinary gossip, as they do in a cluster with an older agent.
        They then publish at the interval that the rate limit reaches when all of them are sending.
        padding: The number of bytes to append to each usage update.
        actors: If above 0, each of the nodes runs this many actors, and its list of actors changes instead of its
        usage.
    """

    def __init__(self, count, seed, *, rate, owners=None, network=None, directly=True, padding=0, actors=0):
        self.cluster = rest(count, seed, network=network, record=bytes(440))
        self.cluster.recorded_kinds = frozenset({ChangeKind.FAILED, ChangeKind.SUSPECTED})
        self.observers = set(range(max(0, count - _OBSERVERS), count))
        self.dead = set()
        self._chance, self._rate, self._owners = Random(seed), rate, list(owners or range(count))
        self._directly, self._padding = directly, bytes(padding)
        self._actors, self._kind = actors, SectionKind.RUNTIMES if actors else CLAIMS
        self._pause = publish_interval_seconds(0 if directly else len(self._owners) - 1)
        self._due = {owner: self._chance.uniform(0, self._pause) for owner in self._owners}
        self._waiting = set()
        self._changes = {owner: [] for owner in self._owners}
        self._serial_of, self._seen, self._delays = {}, Counter(), []
        self._is_changing, self._measured_from = True, float("inf")
        self._execute, self.cluster.execute = self.cluster.execute, self._observe
        self._change()

    def power_off(self, indexes):
        self.dead.update(indexes)
        self.observers -= self.dead
        for index in indexes:
            self.cluster.power_off(index)

    def _change(self):
        """Records a change on a random node, and schedules both the publication of this change and the next change."""
        if not self._is_changing:
            return
        owner, cluster = self._chance.choice(self._owners), self.cluster
        self._changes[owner].append(cluster.now)
        if owner not in self._waiting:
            self._waiting.add(owner)
            cluster.call_later(max(0.0, self._due[owner] - cluster.now), self._publish, owner)
        cluster.call_later(self._chance.expovariate(self._rate), self._change)

    def _publish(self, owner):
        self._waiting.remove(owner)
        if owner in self.dead:
            return
        self._due[owner] = self.cluster.now + self._pause
        serial = len(self._changes[owner])
        if self._actors:
            payload = workers_of_a_node(owner, serial, self._actors)
        else:
            payload = claims_of_a_busy_node(serial, self._chance) + self._padding
        self._serial_of[owner, payload] = serial
        (self.cluster.publish_directly if self._directly else self.cluster.publish)(owner, payload, self._kind)

    def _observe(self, machine, effects):
        self._execute(machine, effects)
        for effect in effects if machine.index in self.observers else ():
            if type(effect) is Changed and effect.section == self._kind:
                owner = self.cluster.index_of(effect.node_id)
                self._arrived(owner, machine.index, self._serial_of[owner, self._held(owner, machine.index)])

    def _held(self, owner, observer):
        return self.cluster.section_seen_by(observer, owner, self._kind).payload

    def _arrived(self, owner, observer, serial):
        """Records that the node `observer` now has the node `owner`'s first `serial` changes, and their delays."""
        if owner != observer and owner not in self.dead:
            news = self._changes[owner][self._seen[owner, observer] : serial]
            self._delays += [self.cluster.now - at for at in news if at >= self._measured_from]
        self._seen[owner, observer] = serial

    def measure(self, seconds, *, tail=_TAIL_SECONDS):
        """Runs for `seconds`, then stops the changes. Returns the figures of the changes made in that time."""
        cluster, self._measured_from = self.cluster, self.cluster.now
        before = [(each.bytes_out + each.stream_bytes_out, each.packets_out) for each in cluster.machines]
        cluster.run(seconds)
        octets = [
            (it.bytes_out + it.stream_bytes_out - before[it.index][0]) / seconds for it in cluster.running_machines()
        ]
        packets = statistics.fmean(
            (it.packets_out - before[it.index][1]) / seconds for it in cluster.running_machines()
        )
        self._is_changing = False
        cluster.run(tail)
        for owner, changes in self._changes.items():
            for observer in self.observers:
                self._arrived(owner, observer, len(changes))
        delays = sorted(self._delays)
        median, p99, longest = (delays[int(share * (len(delays) - 1))] for share in (0.5, 0.99, 1))
        deaths = len(false_deaths(cluster, self.dead))
        return Freshness(median, p99, longest, statistics.fmean(octets), max(octets), packets, deaths)
