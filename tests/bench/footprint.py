"""Compares the start and memory of an agent, and a cold command, with those of another release. Prints a table.

    footprint.py OURS/bin THEIRS/bin [--rounds 5]

Name two plain installations on the same Python, because an editable one imports more slowly. The releases take turns,
and a ratio is the median of the rounds. Times are CPU times. Needs Linux.

`shoal run` detects the hardware, and has a key and a state directory. It has settled when it has copied its source, and
is at rest. The figures of `AgentProcess` are those of its child process.
"""

import argparse
import base64
import json
import os
import resource
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import psutil
import trio
from joining import at_rest, cpu_seconds
from shoal.agent.late_imports import SNAPSHOT_DELAY_SECONDS

COMMANDS, READY_SECONDS = 10, 120
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SHOAL_"))}
# Prints a line when the agent is ready, and another when it has granted a claim. After each, it waits for a line.
EMBEDDING_PROGRAM = """
from shoal.agent import AgentProcess, Config

settings = {"api": {"socket": "child.sock"}, "gossip": {"bind": "127.0.0.1:0"}, "log": {"level": "error"}}
with AgentProcess(Config.of(settings)) as client:
    client.timeout = 120
    input("ready\\n")
    with client.reserve(cpus=0.1):
        input("claimed\\n")
"""


def resident_mib(pid):
    return psutil.Process(pid).memory_info().rss / 2**20


def command_ms(words):
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run(words, env=ENVIRONMENT, stdout=subprocess.DEVNULL, check=True)
    return 1e3 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


def service_figures(programs, folder):
    key, path = folder / "key", folder / "api.sock"
    key.touch(0o600)
    key.write_bytes(base64.b64encode(os.urandom(32)))
    settings = folder / "shoal.toml"
    settings.write_text(f'[gossip]\nbind = "127.0.0.1:0"\nkey_file = {json.dumps(str(key))}\n')
    line = [
        programs / "shoal",
        "run",
        "--until-eof",
        "--config",
        settings,
        "--socket",
        path,
        "--state-dir",
        folder / "state",
    ]
    variables = ENVIRONMENT | {"NOTIFY_SOCKET": str(folder / "notify")}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(variables["NOTIFY_SOCKET"])
        manager.settimeout(READY_SECONDS)
        with subprocess.Popen(line, env=variables, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as agent:
            while b"READY=1" not in manager.recv(4096):
                pass
            yield "`shoal run`: until ready, ms", 1e3 * cpu_seconds(agent.pid)
            time.sleep(SNAPSHOT_DELAY_SECONDS)
            trio.run(at_rest, agent.pid, lambda: True)
            yield "`shoal run`: until settled, ms", 1e3 * cpu_seconds(agent.pid)
            yield "`shoal run`: memory, MiB", resident_mib(agent.pid)
            members = [programs / "shoal", "members", "--socket", path]
            yield "a cold `shoal members`, ms", statistics.median(command_ms(members) for _ in range(COMMANDS))


def embedded_figures(programs, folder):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([programs / "python", "-c", EMBEDDING_PROGRAM], cwd=folder, env=ENVIRONMENT, **pipes) as host:
        assert host.stdout.readline() == "ready\n"
        (child,) = psutil.Process(host.pid).children()
        yield "`AgentProcess`: until ready, ms", 1e3 * cpu_seconds(child.pid)
        yield "`AgentProcess`: memory when ready, MiB", resident_mib(child.pid)
        print(file=host.stdin, flush=True)
        assert host.stdout.readline() == "claimed\n"
        yield "`AgentProcess`: memory after a claim, MiB", resident_mib(child.pid)
        host.communicate("\n")


def measure(programs):
    with tempfile.TemporaryDirectory() as name:
        return dict([*service_figures(programs, Path(name)), *embedded_figures(programs, Path(name))])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs=2, metavar="BIN", type=lambda name: Path(name).absolute())
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    ours, theirs = [], []
    for number in range(given.rounds):
        turns = [*zip(given.programs, (ours, theirs), strict=True)]
        for programs, rounds in reversed(turns) if number % 2 else turns:
            rounds.append(measure(programs))
    print("| figure | ours | theirs | ratio |\n| --- | --- | --- | --- |")
    for name in ours[0]:
        pairs = [(mine[name], other[name]) for mine, other in zip(ours, theirs, strict=True)]
        medians = [f"{statistics.median(column):.1f}" for column in zip(*pairs, strict=True)]
        print(f"| {name} | {' | '.join(medians)} | {statistics.median(a / b for a, b in pairs):.2f} |")


if __name__ == "__main__":
    main()
