"""Measures `shoal submit`: a sweep beside `xargs -P`, and a long queue beside a short one. Prints JSON.

    python tests/bench/jobs/sweep.py [--tasks 120] [--backlog 100000] [--idle 20]

Three agents on loopback have two simulated GPUs each; a script stands in for ssh. Each task sleeps for a second, and
notes its GPU, start and end. The floor is `xargs` with six at a time, which places, stores and logs nothing.

Then all GPUs are claimed, and 100 tasks wait, and after them `--backlog`. `jobs_ms` is the median time of `shoal jobs`,
and `idle_percent` the queue's part of a core over `--idle` seconds.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

import psutil

SHOAL = str(Path(sys.executable).with_name("shoal"))
NODES, GPUS = ("a", "b", "c"), 6
LABELS = ("gpu_count=2", "gpu_nvidia=true", "gpu_vram_mb=24564", "ram_mb=65536", "cpu_count=8")
TASK = ("bash", "-c", 'at=$EPOCHREALTIME; sleep 1; echo "$SHOAL_NODE/$CUDA_VISIBLE_DEVICES $at $EPOCHREALTIME" >>runs')


def shoal(*words):
    return subprocess.run([SHOAL, *words], capture_output=True, text=True, check=True).stdout.strip()


def timed(work):
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def start_agents(stack):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        seed = f"127.0.0.1:{probe.getsockname()[1]}"
    for name in NODES:
        line = [SHOAL, "run", "--until-eof", "--config", os.devnull, "--no-detect", "--name", name, "--join", seed]
        line += ["--bind", seed if name == NODES[0] else "127.0.0.1:0", "--socket", Path(f"{name}.sock").absolute()]
        line += ["--state-dir", Path(name).absolute(), *(word for label in LABELS for word in ("--label", label))]
        stack.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL))
    shoal("wait", "--members", str(len(NODES)), "--gpus", "2", "--timeout", "10m")


def enter_lab(stack):
    """Makes this process a user of the first agent, in a temporary directory."""
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    stack.enter_context(contextlib.chdir(directory))
    Path("ssh").write_text('for word; do last=$word; done; exec sh -c "$last"\n')
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.update(SHOAL_API_SOCKET=f"{directory}/a.sock", SHOAL_SSH=f"sh {directory}/ssh", XDG_STATE_HOME=directory)
    start_agents(stack)


def cpu_seconds(processes):
    return sum(sum(process.cpu_times()[:4]) for process in processes)


def queue_process():
    mine = ("--socket", os.environ["SHOAL_API_SOCKET"])
    return next(
        each
        for each in psutil.process_iter(["cmdline"])
        if (*(each.info["cmdline"] or ())[-2:],) == mine and "--run-queue" in each.info["cmdline"]
    )


def sweep(tasks):
    floor = timed(lambda: subprocess.run(["xargs", f"-P{GPUS}", "-n1", *TASK], input=b"x\n" * tasks, check=True))
    Path("runs").unlink()
    agents = psutil.Process().children()
    before = cpu_seconds(agents)
    took = timed(lambda: shoal("wait", "--job", shoal("submit", "--gpus", "1", "--array", f"1-{tasks}", "--", *TASK)))
    queue = queue_process()
    cpu = {"agents": cpu_seconds(agents) - before, "queue": cpu_seconds([queue])}
    cpu["runners_and_tasks"] = cpu_seconds(queue.children())
    runs = sorted(
        (gpu, float(began), float(ended)) for gpu, began, ended in map(str.split, Path("runs").read_text().splitlines())
    )
    gaps = [1e3 * (later[1] - earlier[2]) for earlier, later in pairwise(runs) if earlier[0] == later[0]] or [0]
    assert (len(runs), min(gaps) >= 0) == (tasks, True), "each task ran once, and alone on its GPU"
    return {
        "seconds": round(took, 2),
        "floor_seconds": round(floor, 2),
        "ratio": round(took / floor, 3),
        "gap_ms": round(statistics.median(gaps), 1),
        "cpu_ms_a_task": {name: round(1e3 * seconds / tasks, 1) for name, seconds in cpu.items()},
    }


def backlog(tasks, idle):
    queued = timed(lambda: shoal("submit", "--gpus", "1", "--array", f"1-{tasks}", "--", "true"))
    queue = queue_process()
    time.sleep(1)
    before = cpu_seconds([queue])
    time.sleep(idle)
    result = {
        "submit_seconds": round(queued, 3),
        "idle_percent": round(100 * (cpu_seconds([queue]) - before) / idle, 2),
        "jobs_ms": round(1e3 * statistics.median(timed(lambda: shoal("jobs")) for _ in range(9)), 1),
        "rss_mib": round(queue.memory_info().rss / 2**20, 1),
    }
    shoal("cancel", "--all")
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("--tasks", 120), ("--backlog", 100_000), ("--idle", 20)):
        parser.add_argument(name, type=int, default=default)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        enter_lab(stack)
        result = {"tasks": options.tasks, "sweep": sweep(options.tasks)}
        for name in NODES:
            shoal("claim", name, "--gpus", "2", "--ttl", "1h")
        queues = {tasks: backlog(tasks, 1 if tasks == 1000 else options.idle) for tasks in (100, 1000, options.backlog)}
    ratio = round(queues[options.backlog]["jobs_ms"] / queues[100]["jobs_ms"], 2)
    print(json.dumps(result | {"backlog": queues, "jobs_ratio": ratio}))


if __name__ == "__main__":
    main()
