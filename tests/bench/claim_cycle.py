"""Measures a cycle of place, claim and release on three nodes, with and without `wait`, beside a Ray placement group.

    claim_cycle.py [--cycles N] [--rounds N] [--callers N...]
    unshare -n sh -c 'ip link set lo up && python claim_cycle.py --ray'

Each node has 8 simulated GPUs, and shoal's have state directories and a key. A caller asks for a tenth of a GPU, so
there is capacity for all callers. shoal's callers are asyncio tasks with a `reserve` block, and Ray's are threads.
`local` keeps to the caller's node, and `remote` avoids it. Ray has two ways to learn that a group is granted,
`ray.get(group.ready())` and `group.wait()`. It looks for outside addresses, so give it a network namespace without a
route, as above.

The ways of one system take turns in each round, and each figure is the median of the rounds. Prints JSON, by way and
number of callers:

    grant_ms, mean_grant_ms   the median and the mean time until the claim or the group is granted
    cycles_a_second           the rate of all callers together
    cpu_ms                    the CPU time of a cycle in the caller and all agents; for Ray, in the caller, the control
                              service, the raylets and their workers, but not in its monitors
    of_rate_without_wait      the rate with `wait`, divided by the rate without it in the same round
"""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import psutil
from shoal.agent import Client, ShoalError, aio

NODES, GPUS, SHARE = 3, 8, 0.1
LABELS = (f"gpu_count={GPUS}", "gpu_nvidia=true", "gpu_vram_mb=24564", "ram_mb=131072", "cpu_count=32")


def cpu_seconds(prefixes):
    """Returns the CPU time by pid of this process, and of its descendants whose names have one of the prefixes."""
    seconds = {os.getpid(): time.process_time()}
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.name().startswith(prefixes):
                seconds[process.pid] = sum(process.cpu_times()[:2])
    return seconds


def one_round(run, callers, cycles, prefixes):
    before = cpu_seconds(prefixes) | {os.getpid(): time.process_time()}
    began = time.perf_counter()
    grants = run(callers, cycles)
    took = time.perf_counter() - began
    used = sum(seconds - before.get(pid, 0) for pid, seconds in cpu_seconds(prefixes).items())
    return {
        "grant_ms": 1000 * statistics.median(grants),
        "mean_grant_ms": 1000 * statistics.mean(grants),
        "cycles_a_second": cycles / took,
        "cpu_ms": 1000 * used / cycles,
    }


def measure(ways, given, cycles, prefixes=("",)):
    """Each way takes the numbers of callers and cycles, and returns the seconds until each grant."""
    for run in ways.values():
        run(4, 12)  # loads the code
    rows = {(name, callers): [] for callers in given.callers for name in ways}
    for _ in range(given.rounds):
        for (name, callers), rounds in rows.items():
            rounds.append(row := one_round(ways[name], callers, cycles, prefixes))
            if name.endswith(" with wait"):
                plain = rows[name.removesuffix(" with wait"), callers][-1]
                row["of_rate_without_wait"] = row["cycles_a_second"] / plain["cycles_a_second"]
    figures = {name: {} for name in ways}
    for (name, callers), rounds in rows.items():
        figures[name][callers] = {key: round(statistics.median(row[key] for row in rounds), 2) for key in rounds[0]}
    return figures


def start_agent(directory, name, seed, stack, python=sys.executable, *, detects=False):
    # Real clusters have a key. Without one, an agent would also look up each of its peers in /proc/net/udp.
    key_file = directory / "cluster.key"
    if not key_file.exists():
        key_file.touch(0o600)
        key_file.write_bytes(base64.b64encode(os.urandom(32)))
    flags = ["--name", name, "--socket", directory / f"{name}.sock", "--state-dir", directory / name]
    flags += [word for label in LABELS for word in ("--label", label)] + (["--join", seed] if seed else [])
    command = [python, "-m", "shoal.agent.cli", "run", "--until-eof", "--bind", "127.0.0.1:0", "--key-file", key_file]
    command += ["--config", directory / "empty.toml", *flags] + ([] if detects else ["--no-detect"])
    stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL))
    client = stack.enter_context(Client(directory / f"{name}.sock"))
    for _ in range(600):
        with contextlib.suppress(ShoalError):
            client.status()
            return client
        time.sleep(0.05)
    raise SystemExit(f"{name} did not start")


async def shoal_cycles(client, callers, cycles, wanted):
    numbers, grants = iter(range(cycles)), []

    async def caller():
        for _ in numbers:
            began = time.perf_counter()
            async with client.reserve(gpus=SHARE, **wanted):
                grants.append(time.perf_counter() - began)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return grants


def shoal_figures(given):
    with tempfile.TemporaryDirectory() as place, contextlib.ExitStack() as stack:
        (Path(place) / "empty.toml").touch()
        shoal = start_agent(Path(place), "n0", None, stack)
        for number in range(1, NODES):
            start_agent(Path(place), f"n{number}", shoal.status()["addr"], stack)
        shoal.wait(NODES, requirement="gpu_nvidia")

        runner = stack.enter_context(asyncio.Runner())
        client = aio.Client(Path(place) / "n0.sock")
        stack.callback(lambda: runner.run(client.close()))

        def run(callers, cycles, **wanted):
            return runner.run(shoal_cycles(client, callers, cycles, wanted))

        ways = {}
        for name, required in {"local": "node.name=n0", "remote": "node.name!=n0"}.items():
            ways[name] = partial(run, require=required)
            ways[f"{name} with wait"] = partial(run, require=required, wait=True)
        return measure(ways, given, given.cycles)


def ray_figures(given):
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
            group = placement_group([{"GPU": SHARE}])
            assert wait(group)
            took = time.perf_counter() - began
            remove_placement_group(group)
            return took

        def run(wait, callers, cycles):
            with ThreadPoolExecutor(callers) as threads:
                return list(threads.map(cycle, [wait] * cycles))

        ways = {
            "ready": partial(run, lambda group: ray.get(group.ready(), timeout=60)),
            "wait": partial(run, lambda group: group.wait(60)),
        }
        cycles = max(*given.callers, given.cycles // 4)  # Ray's take longer
        return {"version": ray.__version__, **measure(ways, given, cycles, ("gcs_server", "raylet", "ray::IDLE"))}
    finally:
        ray.shutdown()
        cluster.shutdown()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cycles", type=int, default=256, help="in each round; Ray gets a quarter")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 8, 32])
    parser.add_argument("--ray", action="store_true", help="measure Ray too")
    given = parser.parse_args()
    figures = {"shoal": shoal_figures(given)}
    print(json.dumps(figures | ({"ray": ray_figures(given)} if given.ray else {})))


if __name__ == "__main__":
    main()
