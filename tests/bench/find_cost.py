"""Measures the CPU time of `find_suitable_nodes` through the socket of one real agent. Prints a table for each size.

    sudo .venv/bin/python tests/bench/find_cost.py --members 1000 10000

The other members are those of `intake.py`. All of them match, and two change before each call. The floor is the time
that msgpack needs to unpack the same response as plain maps. A replica's figure leaves out the thread that updates it.
The memory is the peak resident size of a new process that asks for all matches nine times.
To measure another release, put its installed package on PYTHONPATH.
"""

import argparse
import gc
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import intake
import joining
import msgpack
import trio
from shoal.agent import Client

WANTED = "gpu_nvidia, gpu_vram_mb>=8000"
ROUNDS = 9
# Seconds for the agent to handle two changes, so that this work does not count for the call.
SETTLE_SECONDS = 0.2
CALLER = f"""
import sys
from shoal.agent import Client

with Client(sys.argv[1], timeout={joining.JOIN_LIMIT_SECONDS}) as shoal:
    for _ in range({ROUNDS}):
        shoal.find_suitable_nodes({WANTED!r})
print(next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM")))
"""


def milliseconds(work, crowd, pid):
    """Returns the median CPU times of the caller and of the agent."""
    samples = []
    for _ in range(ROUNDS):
        trio.from_thread.run_sync(crowd.send_changes, 2)
        time.sleep(SETTLE_SECONDS)
        agent, caller = joining.cpu_seconds(pid), time.thread_time()
        work()
        caller = time.thread_time() - caller
        time.sleep(0.005)  # the clock of a running process lags
        samples.append((caller, joining.cpu_seconds(pid) - agent))
    return [1000 * statistics.median(column) for column in zip(*samples, strict=True)]


def peak_mib(path):
    return int(subprocess.check_output([sys.executable, "-c", CALLER, path])) / 1024


def print_table(path, crowd, pid):
    def row(name, work):
        caller, agent = milliseconds(work, crowd, pid)
        print(f"| {name} | {caller:.2f} | {caller / floor:.2f} | {agent:.2f} |", flush=True)

    with Client(path, timeout=joining.JOIN_LIMIT_SECONDS) as shoal:
        plain = msgpack.packb(shoal.call("find", {"requirement": WANTED}))
        floor, _ = milliseconds(lambda: msgpack.unpackb(plain), crowd, pid)
        print(f"\n{shoal.find(WANTED, 1).matching} matches; floor {floor:.1f} ms for {len(plain) >> 10} KiB\n")
        print("| call | caller, ms | ratio to the floor | agent, ms |\n| --- | --- | --- | --- |")
        row("all matches", lambda: shoal.find_suitable_nodes(WANTED)[0].addr)
        row("limit=1", lambda: shoal.find_suitable_nodes(WANTED, 1)[0].addr)
        with shoal.replica() as replica:
            row("all matches, from a replica", lambda: replica.find_suitable_nodes(WANTED)[0].addr)
    print(f"\nmemory of a caller: {peak_mib(path):.1f} MiB")


async def measure(crowd, options):
    gc.freeze()  # a real caller's garbage collector would not scan the invented members
    with tempfile.TemporaryDirectory() as name, joining.start_agent(options.python, Path(name)) as agent:
        path = Path(name, "socket")
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(crowd.serve)
                await joining.at_rest(agent.pid, path.exists)
                await trio.to_thread.run_sync(intake.join, path)
                await joining.at_rest(agent.pid, lambda: crowd.agent_hash == crowd.table.hash)
                await trio.to_thread.run_sync(print_table, path, crowd, agent.pid)
                nursery.cancel_scope.cancel()
        finally:
            agent.kill()


async def bench(options):
    _, template = await joining.measure(None, 0, options.python)
    for count in options.members:
        await measure(intake.BusyCrowd(template, count), options)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[1000, 10_000])
    sys.exit(joining.run_in_namespaces(bench, parser))
