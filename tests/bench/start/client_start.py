"""Measures the CPU time of client commands, compared with an interpreter that imports the same basics. Prints JSON.

    python tests/bench/client_start.py [runs]
    python tests/bench/client_start.py instructions    # counted by valgrind; the same on a busy machine

The commands ask an agent that this script starts. They run in an empty virtual environment, as after an installation:
the import hook of an editable one would add a third to the floor. Compiled modules are cached.
"""

import json
import os
import re
import resource
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

# The content of the installed script `shoal`.
SCRIPT = "import re, sys; from shoal.agent.cli import main; sys.exit(main())"
COMMANDS = {
    "bare": ["-c", "import socket, argparse, msgpack"],
    "members": ["-c", SCRIPT, "members"],
    "find": ["-c", SCRIPT, "find", "ram_mb>=1"],
    "place": ["-c", SCRIPT, "place", "x", "--tool", "git"],
    "explain": ["-c", SCRIPT, "explain", "ram_mb>=1"],
    "version": ["-c", SCRIPT, "version"],
}
AGENT = "run --until-eof --no-detect --bind 127.0.0.1:0 --label ram_mb=65536 --label cpu_count=8 --label tool_git=true"


def installed(folder):
    """Returns an interpreter, and the environment in which it finds shoal and its libraries."""
    venv.create(folder / "venv", symlinks=True)
    (folder / "shoal").symlink_to(Path(__file__).resolve().parents[3])
    (folder / "shoal.toml").touch()
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "SHOAL_"))}
    return folder / "venv/bin/python", environment | {
        "PYTHONPATH": f"{folder}:{sysconfig.get_path('purelib')}",
        "PYTHONHASHSEED": "0",
        "SHOAL_API_SOCKET": str(folder / "api.sock"),
        "SHOAL_CONFIG": str(folder),
    }


def milliseconds(command, environment):
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run(command, capture_output=True, check=True, env=environment)
    return (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before) * 1e3


def million_instructions(command, environment):
    counting = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={os.devnull}", *command]
    done = subprocess.run(counting, capture_output=True, text=True, check=True, env=environment)
    return int(re.search(r"I +refs: +([\d,]+)", done.stderr)[1].replace(",", "")) / 1e6


def main(argument="40"):
    measure, runs = (million_instructions, 1) if argument == "instructions" else (milliseconds, int(argument))
    with tempfile.TemporaryDirectory() as folder:
        python, environment = installed(Path(folder))
        agent = [python, "-c", SCRIPT, *AGENT.split()]
        with subprocess.Popen(agent, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment):
            for arguments in (["-c", SCRIPT, "wait", "--members", "1"], *COMMANDS.values()):  # fills the caches
                milliseconds([python, *arguments], environment)
            rounds = [[measure([python, *each], environment) for each in COMMANDS.values()] for _ in range(runs)]
    medians = dict(zip(COMMANDS, map(statistics.median, zip(*rounds, strict=True)), strict=True))
    ratios = {name: round(found / medians["bare"], 2) for name, found in medians.items()}
    rounded = {name: round(found, 1) for name, found in medians.items()}
    print(json.dumps({"runs": runs, measure.__name__: rounded, "ratio": ratios}))


if __name__ == "__main__":
    main(*sys.argv[1:])
