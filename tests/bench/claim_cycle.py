"""Measures a cycle of place, claim and release of one GPU on three nodes, beside a Ray placement group.

    claim_cycle.py [--cycles N]
    unshare -n sh -c 'ip link set lo up && python claim_cycle.py --ray'

Each node has 8 simulated GPUs, and shoal's have state directories. `grant_ms` is the median time until the claim or
the group is granted, `mean_grant_ms` its mean, and `cycle_ms` the median until it is released again, with one caller.
`cycles_a_second` is the rate of 8 callers, each a thread. Ray looks for outside addresses, so give it a network
namespace without a route, as above. Prints JSON.

Ray has two ways to learn that a group is granted, `ray.get(group.ready())` and `group.wait()`; both are measured. For
shoal, `packed` leaves the choice to the agent, which stays on its own node, and `remote` always avoids that node.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from shoal.agent import Client, ShoalError

NODES, GPUS, CALLERS, WARM_UP = 3, 8, 8, 10
LABELS = (f"gpu_count={GPUS}", "gpu_nvidia=true", "gpu_vram_mb=24564", "ram_mb=131072", "cpu_count=32")


def measure(cycle, cycles):
    """`cycle` returns the seconds until its grant."""
    grants, wholes = [], []
    for _ in range(WARM_UP + cycles):
        began = time.perf_counter()
        grants.append(cycle())
        wholes.append(time.perf_counter() - began)
    grant_ms, cycle_ms = (round(1000 * statistics.median(seconds[WARM_UP:]), 2) for seconds in (grants, wholes))
    mean_ms = round(1000 * statistics.mean(grants[WARM_UP:]), 2)
    with ThreadPoolExecutor(CALLERS) as callers:
        began = time.perf_counter()
        list(callers.map(lambda _: cycle(), range(2 * cycles)))
        rate = 2 * cycles / (time.perf_counter() - began)
    return {"grant_ms": grant_ms, "mean_grant_ms": mean_ms, "cycle_ms": cycle_ms, "cycles_a_second": round(rate)}


def start_agent(directory, name, seed, stack, python=sys.executable):
    flags = ["--name", name, "--socket", directory / f"{name}.sock", "--state-dir", directory / name]
    flags += [word for label in LABELS for word in ("--label", label)] + (["--join", seed] if seed else [])
    command = [python, "-m", "shoal.agent.cli", "run", "--until-eof", "--no-detect", "--bind", "127.0.0.1:0"]
    command += ["--config", directory / "empty.toml", *flags]
    stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL))
    client = stack.enter_context(Client(directory / f"{name}.sock"))
    for _ in range(600):
        with contextlib.suppress(ShoalError):
            client.status()
            return client
        time.sleep(0.05)
    raise SystemExit(f"{name} did not start")


def shoal_figures(cycles):
    with tempfile.TemporaryDirectory() as place, contextlib.ExitStack() as stack:
        (Path(place) / "empty.toml").touch()
        shoal = start_agent(Path(place), "n0", None, stack)
        for number in range(1, NODES):
            start_agent(Path(place), f"n{number}", shoal.status()["addr"], stack)
        shoal.wait(NODES, requirement="gpu_nvidia")

        def cycle(avoided):
            asked = {"claim_id": uuid.uuid4().hex, "gpus": 1, "options": {"avoid": avoided}}
            began = time.perf_counter()
            (claim,) = shoal.call("reserve", asked)["claims"]
            took = time.perf_counter() - began
            shoal.release(claim["claim_id"], node=claim["node_id"])
            return took

        ways = {"packed": [], "remote": ["n0"]}
        return {name: measure(partial(cycle, avoided), cycles) for name, avoided in ways.items()}


def ray_figures(cycles):
    os.environ |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_AUTH_MODE": "disabled"}
    import ray
    from ray.cluster_utils import Cluster
    from ray.util.placement_group import placement_group, remove_placement_group

    cluster = Cluster()
    try:
        for _ in range(NODES):
            cluster.add_node(num_cpus=1, num_gpus=GPUS, object_store_memory=100 << 20, include_dashboard=False)
        ray.init(cluster.address, log_to_driver=False)

        def cycle(wait):
            began = time.perf_counter()
            group = placement_group([{"GPU": 1}])
            assert wait(group)
            took = time.perf_counter() - began
            remove_placement_group(group)
            return took

        ways = {"ready": lambda group: ray.get(group.ready(), timeout=30), "wait": lambda group: group.wait(30)}
        return {
            "version": ray.__version__,
            **{name: measure(partial(cycle, way), cycles) for name, way in ways.items()},
        }
    finally:
        ray.shutdown()
        cluster.shutdown()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cycles", type=int, default=200)
    parser.add_argument("--ray", action="store_true", help="measure Ray too")
    given = parser.parse_args()
    figures = {"shoal": shoal_figures(given.cycles)}
    print(json.dumps(figures | ({"ray": ray_figures(given.cycles)} if given.ray else {})))


if __name__ == "__main__":
    main()
