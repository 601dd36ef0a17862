"""Measures `shoal exec -- true` on the own node, compared with `shoal find`. Prints JSON.

    python tests/bench/jobs/exec_start.py [runs]

It starts one agent on loopback, with a state directory. `cpu_ms` is the time of the command and its children, without
the agent's; unlike `wall_ms`, it changes little on a busy machine.
"""

import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SHOAL = str(Path(sys.executable).with_name("shoal"))
COMMANDS = {"find": ["find"], "exec": ["exec", "--", "true"]}


def measure(arguments, environment):
    def cpu():
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    wall_before, cpu_before = time.perf_counter(), cpu()
    subprocess.run([SHOAL, *arguments], capture_output=True, check=True, env=environment)
    return {"wall_ms": (time.perf_counter() - wall_before) * 1e3, "cpu_ms": (cpu() - cpu_before) * 1e3}


def main():
    runs = int(sys.argv[1]) if len(sys.argv) > 1 else 40
    with tempfile.TemporaryDirectory() as directory:
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
        environment["SHOAL_API_SOCKET"] = f"{directory}/api.sock"
        line = [
            SHOAL,
            "run",
            "--until-eof",
            "--config",
            os.devnull,
            "--bind",
            "127.0.0.1:0",
            "--state-dir",
            f"{directory}/state",
        ]
        with subprocess.Popen(line, env=environment, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL):
            measure(["wait", "--cpus", "1"], environment)
            rounds = [{name: measure(words, environment) for name, words in COMMANDS.items()} for _ in range(runs + 1)]
    result = {"runs": runs}
    for unit in ("wall_ms", "cpu_ms"):
        # The first round fills the caches.
        medians = {name: round(statistics.median(each[name][unit] for each in rounds[1:]), 1) for name in COMMANDS}
        result[unit] = medians | {"ratio": round(medians["exec"] / medians["find"], 2)}
    print(json.dumps(result))


if __name__ == "__main__":
    main()
