"""Simulates the gossip of a busy cluster, in which the claims of every node of 8 GPUs change all the time.

    claim_gossip.py [NODES] [SECONDS]

Each node sends a section of 16 different claims as it does beside an old release. Prints the bytes a second that a
node sends, UDP and TCP together, idle and busy, as JSON.
"""

import json
import random
import statistics
import sys

from shoal.agent.node.claims.usage_section import encode_usage, publish_interval_seconds
from shoal.gossip import SectionKind, Settings
from shoal.gossip.simulator.cluster import Cluster
from shoal.placement.resources.stock import Holder
from shoal.placement.resources.usage import MAX_HOLDERS, MAX_SHAPES, GpuUsage, Shape, Usage

STEP_SECONDS = 0.1


def busy_usage(serial, chance):
    def mb():
        return chance.randrange(1000, 80_000)

    return Usage(
        serial=serial,
        gpus=tuple(GpuUsage(number, 0, chance.randrange(300, 1000), mb(), 600) for number in range(8)),
        claimed=(("cpus", 96_000), ("memory", 8 * mb())),
        foreign_mb=mb(),
        claims=16,
        shapes=tuple((Shape(chance.randrange(300, 1000), 6000, mb(), is_tied=False), 3) for _ in range(MAX_SHAPES)),
        holders=tuple(Holder(f"student{number}", ("cpus", "gpus", "memory")) for number in range(MAX_HOLDERS)),
        held=tuple((f"student{number}", (("cpus", 32_000), ("gpus", 2000), ("memory", mb()))) for number in range(3)),
    )


def bytes_a_second(cluster, seconds, step=lambda: None):
    before = [machine.bytes_out + machine.stream_bytes_out for machine in cluster.machines]
    for _ in range(round(seconds / STEP_SECONDS)):
        step()
        cluster.run(STEP_SECONDS)
    after = [machine.bytes_out + machine.stream_bytes_out for machine in cluster.machines]
    rates = [(new - old) / seconds for new, old in zip(after, before, strict=True)]
    return {"mean": round(statistics.mean(rates)), "most": round(max(rates))}


def main(nodes=100, seconds=120):
    cluster, chance = Cluster.established(nodes, Settings(), seed=1), random.Random(1)
    idle, pause = bytes_a_second(cluster, seconds / 4), publish_interval_seconds(nodes - 1)
    due = [cluster.now + chance.uniform(0, pause) for _ in range(nodes)]

    def publish():
        for index, at in enumerate(due):
            if at <= cluster.now:
                cluster.publish(index, encode_usage(busy_usage(round(10 * at), chance)), SectionKind.CLAIMS)
                due[index] += pause

    busy, size = bytes_a_second(cluster, seconds, publish), len(encode_usage(busy_usage(1, chance)))
    print(json.dumps({"nodes": nodes, "section_bytes": size, "pause_s": pause, "idle": idle, "busy": busy}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
