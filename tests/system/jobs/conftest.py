"""A cluster for `shoal exec`: the nodes `home`, where exec is called, and `away`. Each has two simulated GPUs."""

import contextlib
import json
import os
import re
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
import termios
from pathlib import Path

import psutil
import pytest
from job_processes import kill_all

LABELS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24_564, "cpu_count": 16, "ram_mb": 64_000}
# A replacement of ssh that runs COMMAND on this machine, after the noise of a login.
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
[ "$1" != "${UNREACHABLE-}" ] || { echo "ssh: connect to host $1 port 22: No route to host" >&2; exit 255; }
echo "Welcome to $1"
cd /
exec env -i PATH=/usr/bin:/bin HOME=/nowhere XDG_STATE_HOME="${XDG_STATE_HOME-}" sh -c "$2"
"""
# A command with a child in its process group and one in a new session, as torchrun makes. It prints their pids.
FAMILY = """
import json, os, signal, subprocess, sys, time
if "stubborn" in sys.argv:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
children = [subprocess.Popen(["sleep", "300"], start_new_session=apart).pid for apart in (False, True)]
print(json.dumps({"pids": [os.getpid(), *children], "claim": os.environ["SHOAL_CLAIM"]}), flush=True)
print("got", sys.stdin.readline().strip(), flush=True)
"""


def is_alive(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


class Family:
    """A running `FAMILY`. `command`: its three processes. `keeper`: their parent."""

    def __init__(self, process):
        self.exec = process
        line = process.stdout.readline()
        assert line, process.stderr.read()
        told = json.loads(line)
        self.claim = told["claim"]
        self.command = [psutil.Process(pid) for pid in told["pids"]]
        self.keeper = self.command[0].parent()

    def alive(self):
        return [process for process in self.command if is_alive(process)]

    def finish(self):
        """Lets the command end. Returns exec's exit code, output and errors."""
        out, err = self.exec.communicate(b"line\n", timeout=45)
        return self.exec.returncode, out, err


class Lab:
    def __init__(self, directory, home, away, variables):
        self.directory, self.home, self.away = directory, home, away
        self.variables = variables | {"SHOAL_API_SOCKET": str(home.socket)}
        self._started, self._families = [], []

    def start(self, *words, command="exec", variables=None, **how):
        """Starts a command of shoal without a terminal, with pipes for its streams."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen(
            [*self.home.within, sys.executable, "-m", "shoal.agent.cli", command, *words],
            env=self.variables | (variables or {}),
            **{"cwd": self.directory, "start_new_session": True} | pipes | how,
        )
        self._started.append(process)
        return process

    def run(self, *words, data=b"", **how):
        process = self.start(*words, **how)
        out, err = process.communicate(data, timeout=45)
        return process.returncode, out, err

    def family(self, *words, stubborn=False):
        family = Family(self.start(*words, "--", sys.executable, "-Sc", FAMILY, *["stubborn"] * stubborn))
        self._families.append(family)
        return family

    def claims(self):
        return [claim for agent in (self.home, self.away) for claim in agent.call("claims")["claims"]]

    def keeps_gpus(self):
        return any(gpu["state"] == "kept" for gpu in self.home.call("gpus")["gpus"])

    def clean(self):
        for process in self._started:
            with process:
                process.kill()
        for process in (process for family in self._families for process in family.alive()):
            process.kill()
        self._started, self._families = [], []


@pytest.fixture(scope="session")
def make_lab(system_helpers, free_port):
    """Returns a context manager that runs a `Lab`. `hosts`: network namespaces for the two nodes."""
    agent_process, environment, wait_until = system_helpers

    @contextlib.contextmanager
    def make_lab(hosts=(None, None)):
        directory, agents = Path(tempfile.mkdtemp(prefix="shoal-test-")), []
        with contextlib.ExitStack() as stack:
            stack.callback(shutil.rmtree, directory)
            stack.callback(kill_all, directory / "state")
            for name, host in zip(("home", "away"), hosts, strict=True):
                gossip = (
                    {"bind": host.address, "allow_plaintext": True} if host else {"bind": f"127.0.0.1:{free_port()}"}
                )
                gossip["seeds"] = [agent.address for agent in agents]
                agent = agent_process(directory, name, {"gossip": gossip, "labels": LABELS})
                agent.within, agent.may_fork = host.within if host else (), True
                stack.callback(agent.start().kill)
                agents.append(agent.ready())
            wait_until(lambda: all(len(each.call("find", {"gpus": 2})["nodes"]) == 2 for each in agents), "all GPUs")
            (directory / "ssh").write_text(SSH)
            os.chmod(directory / "ssh", 0o755)  # noqa: PTH101
            lab = Lab(
                directory, *agents, environment(SHOAL_SSH=str(directory / "ssh"), XDG_STATE_HOME=f"{directory}/state")
            )
            stack.callback(lab.clean)
            yield lab

    return make_lab


@pytest.fixture(scope="package")
def shared_lab(make_lab):
    with make_lab() as lab:
        yield lab


@pytest.fixture
def lab(shared_lab, eventually):
    """One cluster serves all tests, and each must leave it with all GPUs free."""
    yield shared_lab
    shared_lab.clean()
    eventually(lambda: shared_lab.claims() == [], "the release of all claims")
    eventually(lambda: not shared_lab.keeps_gpus(), "the end of the hold for a worker's replacement")


@pytest.fixture(params=["home", "away"])
def node(request):
    """The node of the command: here as a child, or there behind ssh."""
    return request.param


class Shell:
    """An interactive bash on a pseudo-terminal of the node `home`."""

    PROMPT = "PROMPT> "

    def __init__(self, lab):
        self.master, slave = os.openpty()
        termios.tcsetwinsize(self.master, (30, 200))
        self._seen = ""
        self.process = subprocess.Popen(
            [*lab.home.within, "setsid", "--ctty", "bash", "--norc", "--noediting", "-i"],
            env=lab.variables | {"PS1": self.PROMPT, "TERM": "xterm", "HISTFILE": "/dev/null"},
            cwd=lab.directory,
            **dict.fromkeys(("stdin", "stdout", "stderr"), slave),
        )
        os.close(slave)
        self.expect(self.PROMPT)
        self.type(f"alias shoal={shlex.quote(sys.executable + ' -m shoal.agent.cli')}; set -b\n", self.PROMPT)

    def type(self, text, expected=None):
        os.write(self.master, text.encode())
        return expected and self.expect(expected)

    def expect(self, pattern):
        """Returns the output up to the end of the pattern."""
        while not (found := re.search(pattern, self._seen)):
            assert select.select([self.master], [], [], 45)[0], f"no {pattern!r} in {self._seen!r}"
            self._seen += os.read(self.master, 4096).decode()
        before, self._seen = self._seen[: found.end()], self._seen[found.end() :]
        return before


@pytest.fixture
def shell(lab):
    shell = Shell(lab)
    yield shell
    os.close(shell.master)
    shell.process.wait(45)
