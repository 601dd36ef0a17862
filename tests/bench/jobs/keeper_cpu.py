"""Measures the CPU time of the keepers of steady submitted jobs, beside those of another release. Prints JSON.

    python tests/bench/jobs/keeper_cpu.py OTHER/bin/shoal [--seconds 120] [--available-mb 400]

Both releases run the same jobs at the same time, each under its own agent. The figures are percent of one core.
With `--available-mb`, the keepers read a copy of /proc/meminfo that shows a nearly full node, where they poll most
often. That needs root. The large jobs take 2 GiB each.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

JOB = """
import mmap, os, sys, time
name, processes, mb = sys.argv[1:]
is_first = all(os.fork() for _ in range(int(processes) - 1))
data = mmap.mmap(-1, int(mb) << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
if is_first:
    os.symlink(f"/proc/{os.getppid()}", name)
time.sleep(86400)
"""
# The number of processes, and the MiB of each.
JOBS = {"small": ("1", "10"), "16 processes": ("16", "10"), "large": ("1", "2048")}
# Seconds until a new keeper has loaded its code, and its job has stopped growing.
SETTLE_SECONDS = 30


def start_jobs(stack, shoal, available_mb):
    """Returns each job's keeper, as a link to its folder in /proc."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-bench-", ignore_cleanup_errors=True)))
    variables = os.environ | {"SHOAL_API_SOCKET": f"{folder}/api.sock", "XDG_STATE_HOME": f"{folder}/state"}
    how = {"env": variables, "cwd": folder, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    flags = "--until-eof", "--config", os.devnull, "--bind", "127.0.0.1:0", "--no-detect", "--label=cpu_count=8"
    stack.enter_context(subprocess.Popen([shoal, "run", *flags], stdin=subprocess.PIPE, **how))
    subprocess.check_call([shoal, "wait", "--cpus", "1"], **how)
    stack.callback(subprocess.call, [shoal, "cancel", "--all"], **how)
    within = []
    if available_mb:
        shown = re.sub(r"MemAvailable: *\d+", f"MemAvailable: {available_mb << 10}", Path("/proc/meminfo").read_text())
        (folder / "meminfo").write_text(shown)
        within = ["unshare", "-m", "sh", "-c", 'mount --bind meminfo /proc/meminfo && exec "$@"', "sh"]
    for name, size in JOBS.items():
        subprocess.check_call([*within, shoal, "submit", "--", sys.executable, "-Sc", JOB, name, *size], **how)
        while not (folder / name).exists():
            time.sleep(0.2)
    return {name: folder / name for name in JOBS}


def cpu_seconds(keeper):
    clock = ~int(keeper.readlink().name) << 3 | 2  # as clock_getcpuclockid(3); ticks would be too coarse
    return time.clock_gettime(clock)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("other", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--available-mb", type=int)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        own = start_jobs(stack, Path(sys.executable).with_name("shoal"), options.available_mb)
        other = start_jobs(stack, options.other, options.available_mb)
        time.sleep(SETTLE_SECONDS)
        before = {keeper: cpu_seconds(keeper) for keeper in (*own.values(), *other.values())}
        time.sleep(options.seconds)
        percent = {keeper: 100 * (cpu_seconds(keeper) - before[keeper]) / options.seconds for keeper in before}
    figures = {"load": round(os.getloadavg()[0], 1)}
    for name in JOBS:
        ours, theirs = percent[own[name]], percent[other[name]]
        figures[name] = {"percent": round(ours, 3), "other_percent": round(theirs, 3), "ratio": round(ours / theirs, 2)}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
