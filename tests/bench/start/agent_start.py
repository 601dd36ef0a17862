"""Measures the CPU time until an agent is ready, and its memory, compared with an interpreter with the same libraries.

    python tests/bench/agent_start.py [runs]

Prints one JSON object. The baseline is an interpreter that imports the agent's six libraries and no module of shoal.
The agent is ready when it sends READY=1 to the notify socket, as to a service manager. Compiled modules are cached, as
in an installation, even when PYTHONDONTWRITEBYTECODE is set. Otherwise each start would compile the source.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

FLOOR = (
    "import attrs, msgpack, psutil, structlog, trio, pynvml; print('ready', flush=True); import sys; sys.stdin.read()"
)
AGENT = "import sys; from shoal.agent.cli import main; sys.exit(main(sys.argv[1:]))"
READY_SECONDS = 30.0


def figures(pid: int) -> tuple[float, float, float]:
    """Returns the CPU seconds of all threads, also ended ones, and the resident and private memory in MiB."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    ran = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    sizes = dict(re.findall(r"^(\w+): +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE))
    private = int(sizes["Private_Clean"]) + int(sizes["Private_Dirty"])
    return ran, int(sizes["Rss"]) / 1024, private / 1024


def floor(environment: dict[str, str]) -> tuple[float, float, float]:
    with subprocess.Popen(
        [sys.executable, "-c", FLOOR], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as process:
        process.stdout.readline()
        try:
            return figures(process.pid)
        finally:
            process.stdin.close()


def agent(environment: dict[str, str]) -> tuple[float, float, float]:
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(f"{directory}/notify")
        notify.settimeout(READY_SECONDS)
        arguments = ["run", "--bind", "127.0.0.1:0", "--socket", f"{directory}/api.sock"]
        with subprocess.Popen(
            [sys.executable, "-c", AGENT, *arguments],
            stderr=subprocess.DEVNULL,
            env={**environment, "NOTIFY_SOCKET": f"{directory}/notify"},
        ) as process:
            try:
                while b"READY=1" not in notify.recv(4096):
                    pass
                return figures(process.pid)
            finally:
                process.send_signal(signal.SIGTERM)


def main() -> None:
    runs = int(sys.argv[1]) if len(sys.argv) > 1 else 7
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    found = {"floor": [], "agent": []}
    for round_ in range(runs + 1):
        for name, measure in (("floor", floor), ("agent", agent)):
            taken = measure(environment)
            if round_:  # the first run compiles the modules
                found[name].append(taken)
    medians = {name: [statistics.median(column) for column in zip(*rows, strict=True)] for name, rows in found.items()}
    names = ("cpu_s", "rss_mib", "private_mib")
    print(
        json.dumps(
            {
                "runs": runs,
                **{name: dict(zip(names, (round(x, 2) for x in row), strict=True)) for name, row in medians.items()},
                "ratio": dict(
                    zip(
                        names,
                        (round(a / b, 2) for a, b in zip(medians["agent"], medians["floor"], strict=True)),
                        strict=True,
                    )
                ),
            }
        )
    )


if __name__ == "__main__":
    main()
