"""Times queries, cold commands, a detection, a grant and a label change beside another release, in one interleaved run.

    beside_release.py PYTHON [--ours PYTHON] [--only WORD ...]

PYTHON is the interpreter of an environment in which the other release is installed. For the cold commands, install this
tree in the same way and name it with `--ours`, because the import hook of an editable install slows each start.

Each release has two agents with state directories, and a process for the calls of `release_turns.py`. In each round,
both releases take one turn at a measure, in alternating order, so a change of the machine's load affects both alike.
Two processes of the same code also differ in speed, so the run is repeated with new processes. Prints the median times,
and the median ratio of this tree to the other release. The range of the ratios over these starts shows the noise.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from functools import partial
from pathlib import Path

from claim_cycle import start_agent

WARM_UP = 2


def call_in(process, name):
    print(name, file=process.stdin, flush=True)
    return float(process.stdout.readline())


def cold_command(*command):
    began = time.perf_counter()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - began


def grant(client, avoided):
    asked = {"claim_id": uuid.uuid4().hex, "gpus": 1, "options": {"avoid": avoided}}
    began = time.perf_counter()
    (claim,) = client.call("reserve", asked)["claims"]
    seconds = time.perf_counter() - began
    client.release(claim["claim_id"], node=claim["node_id"])
    return seconds


def label_change(client):
    began = time.perf_counter()
    client.set_labels({"round": uuid.uuid4().hex})
    return time.perf_counter() - began


def start_release(python, stack):
    """Returns the measures of one release by name. Each returns the seconds of one turn."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "empty.toml").touch()
    client = start_agent(folder, "n0", None, stack, python)
    start_agent(folder, "n1", client.status()["addr"], stack, python)
    client.wait(2, requirement="gpu_nvidia")
    turns = [python, Path(__file__).with_name("release_turns.py"), client.socket_path]
    process = stack.enter_context(subprocess.Popen(turns, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    shoal = partial(cold_command, Path(python).with_name("shoal"), "--socket", client.socket_path)
    return {
        **{name: partial(call_in, process, name) for name in json.loads(process.stdout.readline())},
        "cold: shoal find": partial(shoal, "find", "gpu_nvidia"),
        "cold: import Client": partial(cold_command, python, "-c", "from shoal.agent import Client"),
        "grant on this node": partial(grant, client, ["n1"]),
        "grant on another node": partial(grant, client, ["n0"]),
        "label change": partial(label_change, client),
    }


def compare(ours, theirs, rounds):
    """Returns the median seconds of both measures."""
    seconds = {ours: [], theirs: []}
    for number in range(WARM_UP + rounds):
        for measure in (ours, theirs) if number % 2 else (theirs, ours):
            seconds[measure].append(measure())
    return [statistics.median(turns[WARM_UP:]) for turns in seconds.values()]


def print_table(pairs_by_name):
    print("| measure | this tree, ms | other, ms | ratio | range |\n| --- | --- | --- | --- | --- |")
    for name, pairs in pairs_by_name.items():
        times = " | ".join(f"{1000 * statistics.median(seconds):.3f}" for seconds in zip(*pairs, strict=True))
        ratios = [ours / theirs for ours, theirs in pairs]
        print(f"| {name} | {times} | {statistics.median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", metavar="PYTHON")
    parser.add_argument("--ours", metavar="PYTHON", default=sys.executable, help="an interpreter with this tree")
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=20, help="for each start")
    parser.add_argument("--only", metavar="WORD", nargs="+", default=[""], help="the measures with such a word")
    given = parser.parse_args()
    pairs_by_name = defaultdict(list)
    for _ in range(given.starts):
        with contextlib.ExitStack() as stack:
            ours = start_release(given.ours, stack)
            theirs = start_release(given.python, stack)
            for name in ours:
                if any(word in name for word in given.only):
                    pairs_by_name[name].append(compare(ours[name], theirs[name], given.rounds))
    print_table(pairs_by_name)


if __name__ == "__main__":
    main()
