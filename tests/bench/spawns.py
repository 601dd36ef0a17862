"""Spawns 200 actors without claims on unequal nodes, each on the first node of `find`. Prints a table.

The figure is the number of actors per core on the worst node, over that of the whole cluster. 1 is ideal.
"""

import argparse
import itertools
import statistics
from collections import Counter

from shoal.capabilities import NodeCapabilities, PlacementRequirement
from shoal.placement import NodeRecord, NodeVitals, Options, Pick, View, find_suitable_nodes, request_seed

CORES = {"nas": 4, "pi": 4, "desk": 8, "mid": 32, "arm": 64, "big": 96}
ACTORS = 200
ANY = PlacementRequirement()


def record(name):
    have = NodeCapabilities({"cpu_count": CORES[name], "ram_mb": 16384})
    vitals = NodeVitals(ram_available_mb=16384, load1_centi=0)
    return NodeRecord(node_id=name, name=name, capabilities=have, vitals=vitals, vitals_at=0.0)


def worst(names):
    return max(count / CORES[name] for name, count in Counter(names).items()) / (ACTORS / sum(CORES.values()))


def burst(view, pick, caller):
    for actor in range(ACTORS):
        options = Options(pick=pick, seed=request_seed(caller, actor))
        yield find_suitable_nodes(view, ANY, 1, now=0.0, options=options).nodes[0].name


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=500)
    seeds, view = parser.parse_args().seeds, View.of(map(record, CORES))
    rows = {
        "round robin": [worst(itertools.islice(itertools.cycle(CORES), ACTORS))],
        "least loaded": [worst(burst(view, Pick.BEST, ""))],
        "spread": [worst(burst(view, Pick.SPREAD, f"caller-{seed}")) for seed in range(seeds)],
    }
    print("| order | mean | worst seed |\n| --- | --- | --- |")
    for order, figures in rows.items():
        print(f"| {order} | {statistics.fmean(figures):.2f} | {max(figures):.2f} |")


if __name__ == "__main__":
    main()
