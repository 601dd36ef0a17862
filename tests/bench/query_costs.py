"""Times `find_suitable_nodes` through `Client` among 16 nodes, beside serf and another release. Prints two tables.

    query_costs.py PYTHON [--rounds 15] [--rows REGEX]

PYTHON is the interpreter of an environment in which the other release is installed. Needs `serf` (Debian: apt install
serf). The query is repeated, follows a change, or has a requirement that the agent has not seen. The change is to a
label that the query does not use, or to the one that it tests, on the node that it finds. `place`, a grant and the
queries in memory follow, without serf. All other agents learn of a grant, so a second row adds their CPU time.

Each system has 16 encrypting agents on loopback, and the systems take turns in each round. The first table has elapsed
times. The second has the CPU time of the caller and the agent that it asks, which a busy machine distorts less. A
figure is the median of the rounds. serf keeps no answers, so its first-seen query is its repeated one.
"""

import argparse
import contextlib
import json
import re
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path

from claim_cycle import start_agent
from query_turns import after_changes, in_a_row
from socket_queries import LIVE_NODES, serf_query

WARM_UP = 2


def turn_in(process, name):
    print(name, file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


def start_shoal(python, stack):
    """Returns the measures of one release by name. Each returns the elapsed seconds and the CPU seconds of a call."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "empty.toml").touch()
    first = start_agent(folder, "n0", None, stack, python)
    first.set_labels({"rack": "r0"})
    sockets = [first.socket_path]
    for number in range(1, LIVE_NODES):
        node = start_agent(folder, f"n{number}", first.status()["addr"], stack, python)
        node.set_labels({"rack": f"r{number}", "slots": number})
        sockets.append(node.socket_path)
    first.wait(LIVE_NODES, 120, requirement="has(rack)")
    turns = [python, Path(__file__).with_name("query_turns.py"), *sockets]
    process = stack.enter_context(subprocess.Popen(turns, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    return {name: partial(turn_in, process, name) for name in json.loads(process.stdout.readline())}


def start_serf(stack):
    agent, query, _ = serf_query(stack)
    return {
        "a repeated query": partial(in_a_row, query, 400, agent.pid),
        "a query after a change": partial(after_changes, query, lambda: None, agent.pid),
        "a query after a change of its label": partial(after_changes, query, lambda: None, agent.pid),
        "a first-seen query": partial(in_a_row, query, 50, agent.pid),
    }


def print_table(title, turns, column):
    """`turns` has the results of each system, by the name of the measure."""
    print(f"\n| {title}, µs | this tree | other release | serf | ratio to the release | ratio to serf |")
    print("| --- | --- | --- | --- | --- | --- |")
    for name, results in turns.items():
        ours, release, serf = ([turn[column] for turn in results[system][WARM_UP:]] for system in range(3))
        times = [f"{1e6 * statistics.median(each):.0f}" if each else "" for each in (ours, release, serf)]
        ratios = [
            f"{statistics.median(a / b for a, b in zip(ours, each, strict=True)):.2f}" if each else ""
            for each in (release, serf)
        ]
        print(f"| {' | '.join((name, *times, *ratios))} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--rows", metavar="REGEX", default="", help="only the rows whose name has a match")
    given = parser.parse_args()
    turns = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        ours, release, serf = enumerate(
            [start_shoal(sys.executable, stack), start_shoal(given.python, stack), start_serf(stack)]
        )
        for name in filter(re.compile(given.rows).search, ours[1]):
            for number in range(WARM_UP + given.rounds):
                # The gossip of a turn's changes slows the next turn, so both releases follow serf equally often.
                for system, measures in (ours, release, serf) if number % 2 else (release, ours, serf):
                    if name in measures:
                        turns[name][system].append(measures[name]())
    print_table("elapsed", turns, 0)
    print_table("CPU time", turns, 1)


if __name__ == "__main__":
    main()
