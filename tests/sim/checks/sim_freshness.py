"""P19: how soon a change of claims reaches the other nodes, and what that costs. `bench/freshness.py` runs it too."""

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
# Seconds after the last change. What has not arrived by then counts with its age.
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
    """Returns the section of a node that has replaced the oldest of its `count` actors `serial` times."""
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
    """Delays run from a change until an observer has that change or a later one. Bytes are UDP and TCP together."""

    median_s: float
    p99_s: float
    longest_s: float
    mean_bytes_s: float
    most_bytes_s: float
    packets_s: float
    false_deaths: int


class BusyCluster:
    """A cluster in which the claims of `owners` change at random times, `rate` times a second in all.

    With `directly=False`, owners gossip as they do beside an older agent, at the pace at which the rate limit settles.
    With `actors`, each owner has so many workers, and these change instead of its claims.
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
