"""Counts the Python calls of a reservation with its release, and of a query, beside another release.

    cycle_calls.py [PYTHON] [--times N] [--rounds N] [--nodes N] [--top N]

PYTHON is the interpreter of an environment in which the other release is installed. Each release gets a cluster with a
key, state directories and simulated GPUs. The cycles are those of `claim_cycle.py`, by eight callers.

A count is much steadier than a time, so it shows a change of one percent even on a busy machine. It includes each
resumption of a coroutine, and leaves out built-in functions and all threads but the main one. Gossip goes on while a
cycle waits, so a busy machine can only add calls. For that reason each figure is from the round with the fewest calls.

Prints JSON, for one cycle or query in the client and all agents together:

    calls             the Python functions that were called or resumed
    turns, tasks      the turns of the agents' event loops, and the tasks that they started
    of_other_release  the calls, divided by those of PYTHON
    top               with --top: the most called functions of the client, of its agent, and of the other agents
"""

import argparse
import base64
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from claim_cycle import LABELS
from counted_process import BEGIN, CYCLES, END, QUERY
from shoal.agent import Client, ShoalError

TRIO_FUNCTIONS = {"turns": ".process_events", "tasks": ".spawn_impl"}
# An agent imports the rest of its code some seconds after its start, which must not count.
SETTLE_SECONDS = 3


def answer_of(process):
    return json.loads(process.stdout.readline())


def address_of(socket):
    """Waits for the agent at this socket, and returns its gossip address."""
    for _ in range(600):
        with contextlib.suppress(ShoalError), Client(socket) as client:
            return client.status()["addr"]
        time.sleep(0.1)
    raise SystemExit(f"no agent has started at {socket}")


class Cluster:
    """The agents of one release, and a client of the first agent. `stack` stops them."""

    def __init__(self, python, nodes, stack):
        def start(*words, **options):
            command = [python, Path(__file__).with_name("counted_process.py"), *words]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options)
            return stack.enter_context(process)

        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "empty.toml").touch()
        (folder / "key").touch(0o600)
        (folder / "key").write_bytes(base64.b64encode(os.urandom(32)))
        shared = ["--until-eof", "--no-detect", "--bind=127.0.0.1:0", *(f"--label={label}" for label in LABELS)]
        shared += [f"--config={folder}/empty.toml", f"--key-file={folder}/key"]
        self.agents = []
        for number in range(nodes):
            own = [f"--name=n{number}", f"--socket={folder}/n{number}.sock", f"--state-dir={folder}/n{number}"]
            self.agents.append(start("agent", *shared, *own, stderr=subprocess.DEVNULL))
            address = address_of(folder / f"n{number}.sock")
            if number == 0:
                shared.append(f"--join={address}")
        for agent in self.agents:  # so that the agents stop side by side
            stack.callback(agent.stdin.close)
        self.client = start("client", folder / "n0.sock", str(nodes))
        answer_of(self.client)

    def _signal_agents(self, number):
        for agent in self.agents:
            agent.send_signal(number)
        return [Counter(answer_of(agent)) for agent in self.agents]

    def count(self, work, times):
        """Returns the calls by kind of process and by function."""
        self._signal_agents(BEGIN)
        print(json.dumps([work, times]), file=self.client.stdin, flush=True)
        of_client = Counter(answer_of(self.client))
        first, *others = self._signal_agents(END)
        return {"client": of_client, "its agent": first, "other agents": sum(others, Counter())}


def figures_of(rounds, times, top):
    """Returns the figures of the round with the fewest calls."""
    best = min(rounds, key=lambda counts: sum(calls.total() for calls in counts.values()))
    together = sum(best.values(), Counter())
    figures = {"calls": round(together.total() / times)}
    for name, ending in TRIO_FUNCTIONS.items():
        figures[name] = round(sum(n for function, n in together.items() if function.endswith(ending)) / times, 1)
    if top:
        figures["top"] = {
            process: {function: round(n / times, 1) for function, n in calls.most_common(top)}
            for process, calls in best.items()
        }
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", metavar="PYTHON", nargs="?")
    parser.add_argument("--times", type=int, default=64, help="the cycles or queries in a round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--top", type=int, default=0, help="list this many functions")
    given = parser.parse_args()
    figures = {}
    with contextlib.ExitStack() as stack:
        clusters = [Cluster(python, given.nodes, stack) for python in (sys.executable, given.python) if python]
        time.sleep(SETTLE_SECONDS)
        for work in (*CYCLES, QUERY):
            rounds = [[cluster.count(work, given.times) for cluster in clusters] for _ in range(given.rounds)]
            ours, *other = (figures_of(each, given.times, given.top) for each in zip(*rounds, strict=True))
            if other:
                ours["of_other_release"] = round(ours["calls"] / other[0]["calls"], 2)
            figures[work] = ours
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
