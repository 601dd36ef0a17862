"""Measures the CPU time of sending unchanged files again, compared with `rsync -a` through the same sshd. Prints JSON.

    python tests/bench/jobs/send_again.py [rounds] [MiB of the large file]

Each figure is the median of the CPU seconds of all processes at both ends, which depend little on the machine's load.
`shoal exec --send` also starts a job, and makes and removes its private copy. So `floor_s` is an `exec` that sends
nothing, plus `cp -a` and `rm -r`. Set TMPDIR to measure on another file system, such as one with reflinks.
Needs `rsync`.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import send
from shoal.agent.jobs.system.processes import become_subreaper


def cpu_seconds():
    """Returns the time that this process's descendants have used, whether they live or not."""
    total = sum(os.times()[2:4])
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def main():
    def measure(line):
        before = cpu_seconds()
        subprocess.run(line, shell=True, cwd=project, env=environment, stdin=subprocess.DEVNULL, check=True)
        return cpu_seconds() - before

    def change_one():
        (project / "small/7/700.py").write_bytes(os.urandom(999))

    rounds, large_mib = [*map(int, sys.argv[1:]), *(3, 1024)[len(sys.argv) - 1 :]]
    become_subreaper()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        environment = send.start_cluster(stack, directory)
        send.make_inputs(project := directory / "project", large_mib)
        start = f"{send.SHOAL} exec --wait --on away"
        for title, name, prepare in (
            ("large", "large", None),
            ("small", "small", None),
            ("one changed", "small", change_one),
        ):
            lines = {
                "shoal_s": f"{start} --send {name} -- true",
                "rsync_s": f'rsync -a -e "$SHOAL_SSH" {name} away:{directory}/rsync/',
                "floor_s": f"{start} -- true && cp -a {name} ../copy && rm -r ../copy",
            }
            results = []
            for _ in range(1 + rounds):  # The first round fills the stores.
                if prepare:
                    prepare()
                results.append({key: measure(line) for key, line in lines.items()})
            medians = {key: round(statistics.median(each[key] for each in results[1:]), 2) for key in lines}
            ratio = round(medians["shoal_s"] / medians["rsync_s"], 1)
            print(json.dumps({"input": title, "rounds": rounds, **medians, "ratio_to_rsync": ratio}), flush=True)


if __name__ == "__main__":
    main()
