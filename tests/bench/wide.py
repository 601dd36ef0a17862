"""Times each feature through each interface, as a ratio to a floor and to another release. Prints a table.

    wide.py [--rows REGEX] [--beside PYTHON] [--rounds 5] [--nodes 1000] [--log-mib 100] [--tasks 40] [--waiting 5000]

Use it to find the feature that is furthest from its floor: the simplest program that does comparable work.
`wide_rows.py` defines the rows. PYTHON is the interpreter of an environment in which another release is installed.
Each release has its own agents on loopback, and they take turns in each round.

A cost is the CPU time of the caller and of all processes that serve it, so the ratios hold on a busy machine. A figure
is the median of the rounds, which follow one round of warm-up. Needs Linux.
"""

import argparse
import contextlib
import json
import re
import statistics
import subprocess
import sys
from pathlib import Path

SIZES = {"nodes": 1000, "log-mib": 100, "tasks": 40, "waiting": 5000}


def start_rows(python, sizes, stack):
    """Starts the process of one release. Returns it, and the name of each row's floor."""
    command = [python, Path(__file__).with_name("wide_rows.py"), *sizes]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    return process, json.loads(process.stdout.readline())


def turn_in(process, name):
    """Returns the CPU seconds of one call, and those of its floor."""
    print(name, file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


def measure(processes, name, rounds):
    """Returns the turns of each process. The processes go first alternately."""
    turns = {process: [] for process in processes}
    for number in range(1 + rounds):
        for process in processes if number % 2 else reversed(processes):
            turns[process].append(turn_in(process, name))
    return [turns[process][1:] for process in processes]


def cells(floor_name, ours, theirs=()):
    costs, floors = zip(*ours, strict=True)
    yield f"{1e3 * statistics.median(costs):.3f}"
    yield floor_name
    for baseline in (floors, [cost for cost, _ in theirs]):
        yield f"{statistics.median(a / b for a, b in zip(costs, baseline, strict=True)):.2f}" if baseline else ""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", metavar="REGEX", default="", help="only the rows whose name has a match")
    parser.add_argument("--beside", metavar="PYTHON", nargs=1, default=[])
    parser.add_argument("--rounds", type=int, default=5)
    for name, default in SIZES.items():
        parser.add_argument(f"--{name}", dest=name, type=int, default=default)
    given = parser.parse_args()
    sizes = [str(getattr(given, name)) for name in SIZES]
    with contextlib.ExitStack() as stack:
        started = [start_rows(python, sizes, stack) for python in (sys.executable, *given.beside)]
        floor_names = {name: floor for name, floor in started[0][1].items() if re.search(given.rows, name)}
        if not floor_names:
            parser.error(f"no row matches {given.rows}")
        print(
            "| row | CPU time, ms | floor | ratio to the floor | ratio to the release |", "| --- " * 5 + "|", sep="\n"
        )
        for name, floor_name in floor_names.items():
            processes = [process for process, rows in started if name in rows]
            print(f"| {' | '.join((name, *cells(floor_name, *measure(processes, name, given.rounds))))} |", flush=True)


if __name__ == "__main__":
    main()
