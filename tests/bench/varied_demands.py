"""Measures the memory that ever new demands add to one real agent and to a replica, while the nodes change.

    sudo .venv/bin/python tests/bench/varied_demands.py

The other members are those of `intake.py`. Before each demand, some of them change their claims or workers. Then the
agent and a replica in another process both place the demand, which is an amount of main memory, an amount of GPU
memory, or a model with a context length. The baseline is the resident memory after a warm-up with the same changes, in
which one demand of each kind is repeated. Exits with 1 if either process ever exceeds its baseline by over 30 MiB.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import intake
import joining
import trio
from fleet import usage
from shoal.agent.node.claims.usage_section import encode_usage
from shoal.gossip import SectionKind
from shoal.placement.resources.usage import GpuUsage, Usage

MOST_MIB = 30
WARM_UP = 30
DEMANDS = {
    "memory": lambda number: {"memory": f"{100 + number}MiB"},
    "gpu_memory": lambda number: {"gpu_memory": f"{1000 + number}MiB"},
    "model": lambda number: {"task": {"model": "llama3.1:8b", "context_tokens": 4096 + 16 * number}},
}
# Places the demand in each line of input, and prints the smaller number of eligible nodes.
CALLER = f"""
import json, sys
from shoal.agent import Client

with Client(sys.argv[1], timeout={joining.JOIN_LIMIT_SECONDS}) as client, client.replica() as replica:
    for line in sys.stdin:
        print(min(shoal.place(**json.loads(line)).eligible for shoal in (client, replica)), flush=True)
"""


class HalfFreeCrowd(intake.BusyCrowd):
    """Members whose claims take only GPUs, so that the demands fit on them whatever the size of this machine."""

    def payload(self, owner, kind, version):
        if kind != SectionKind.CLAIMS:
            return super().payload(owner, kind, version)
        gpus = [GpuUsage(number, 0, 0, 0, 300) for number in range(joining.GPUS)]
        taken = self.chance.sample(range(joining.GPUS), self.chance.randrange(joining.GPUS))
        for number in taken:
            share = self.chance.choice((250, 500, 1000, 1000))
            gpus[number] = GpuUsage(number, 0, share, 81920 * share // 1000)
        return encode_usage(Usage(serial=version, gpus=tuple(gpus), claims=len(taken)))


def most_growth(path, crowd, agent, options):
    """Prints the memory of both processes as the demands go by. Returns the greatest growth in MiB."""
    command = [*options.python.split(), "-c", CALLER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as caller:

        def memory_after(number):
            trio.from_thread.run_sync(crowd.send_changes, options.changes)
            kind = options.kinds[number % len(options.kinds)]
            print(json.dumps(DEMANDS[kind](number)), file=caller.stdin, flush=True)
            eligible = int(caller.stdout.readline())
            assert eligible > options.members / 2, f"only {eligible} nodes fit a demand of {kind}"
            return {"agent": usage(agent.pid)["rss"], "replica": usage(caller.pid)["rss"]}

        for number in range(WARM_UP):
            baseline = memory_after(number % len(options.kinds))
        print("| demands | agent, MiB | replica, MiB |\n| --- | --- | --- |")
        print_row(0, baseline)
        growth = dict.fromkeys(baseline, 0)
        for number in range(1, options.demands + 1):
            memory = memory_after(number)
            growth = {name: max(growth[name], memory[name] - baseline[name]) for name in memory}
            if number % 250 == 0:
                print_row(number, memory)
    print_row("most growth", growth)
    return max(growth.values())


def print_row(name, mib):
    print(f"| {name} | {mib['agent']:.1f} | {mib['replica']:.1f} |", flush=True)


async def bench(options):
    _, template = await joining.measure(None, 0, options.python)
    crowd = HalfFreeCrowd(template, options.members, owners=options.members)
    with tempfile.TemporaryDirectory() as name, joining.start_agent(options.python, Path(name)) as agent:
        path = Path(name, "socket")
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(crowd.serve)
                await joining.at_rest(agent.pid, path.exists)
                await trio.to_thread.run_sync(intake.join, path)
                await joining.at_rest(agent.pid, lambda: crowd.agent_hash == crowd.table.hash)
                growth = await trio.to_thread.run_sync(most_growth, path, crowd, agent, options)
                # The figures count only if the agent has followed the changes.
                await joining.at_rest(agent.pid, lambda: crowd.agent_hash == crowd.table.hash)
                nursery.cancel_scope.cancel()
        finally:
            agent.kill()
    return int(growth > MOST_MIB)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--demands", type=int, default=2000)
    parser.add_argument("--changes", type=int, default=20, help="nodes that change before each demand")
    parser.add_argument("--kinds", nargs="+", choices=DEMANDS, default=list(DEMANDS), help="the demands, in turn")
    sys.exit(joining.run_in_namespaces(bench, parser))
