"""Measures a detection, a grant and a label change of this tree beside another release, in one interleaved run.

    beside_release.py PYTHON [--rounds N]

PYTHON is the interpreter of an environment in which the other release is installed. Each release runs its detections in
a process of its own, and has two agents with state directories. In each round, both releases take one turn at each
measure, in alternating order, so a change of the machine's load affects both alike. Prints the medians, and the ratio
of this tree to the other release. `halves` is that ratio for each half of the run; their difference shows the noise.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from functools import partial
from pathlib import Path

from claim_cycle import start_agent

# Detects once for each line of input, and prints the seconds.
DETECTOR = """
import sys, time
from shoal.capabilities.survey import detect
for _ in sys.stdin:
    began = time.perf_counter()
    detect()
    print(time.perf_counter() - began, flush=True)
"""
WARM_UP = 10


def detection(detector):
    print(file=detector.stdin, flush=True)
    return float(detector.stdout.readline())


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
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    detector = stack.enter_context(subprocess.Popen([python, "-B", "-c", DETECTOR], **pipes))
    client = start_agent(folder, "n0", None, stack, python)
    start_agent(folder, "n1", client.status()["addr"], stack, python)
    client.wait(2, requirement="gpu_nvidia")
    return {
        "detection": partial(detection, detector),
        "grant on this node": partial(grant, client, ["n1"]),
        "grant on another node": partial(grant, client, ["n0"]),
        "label change": partial(label_change, client),
    }


def compare(name, ours, theirs, rounds):
    seconds = {ours: [], theirs: []}
    for number in range(WARM_UP + rounds):
        for measure in (ours, theirs) if number % 2 else (theirs, ours):
            seconds[measure].append(measure())

    def ratio(start, end):
        return statistics.median(seconds[ours][start:end]) / statistics.median(seconds[theirs][start:end])

    ours_ms, theirs_ms = (1000 * statistics.median(seconds[measure][WARM_UP:]) for measure in (ours, theirs))
    middle = WARM_UP + rounds // 2
    halves = f"{ratio(WARM_UP, middle):.2f} {ratio(middle, None):.2f}"
    print(f"{name:22} {ours_ms:7.2f} ms, other {theirs_ms:7.2f} ms, ratio {ours_ms / theirs_ms:.2f}, halves {halves}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=100)
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        ours = start_release(sys.executable, stack)
        theirs = start_release(given.python, stack)
        for name in ours:
            compare(name, ours[name], theirs[name], given.rounds)


if __name__ == "__main__":
    main()
