"""Fixtures for tests of `shoal exec`, with a cluster of two nodes that have two simulated GPUs each.

Tests run their commands on the node `home`. A fake ssh starts the jobs that are placed on the node `away`.
"""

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
# This script replaces ssh. It prints a login banner, and then runs the remote command on the local machine. It fails
# for the host named in $UNREACHABLE.
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
[ "$1" != "${UNREACHABLE-}" ] || { echo "ssh: connect to host $1 port 22: No route to host" >&2; exit 255; }
echo "Welcome to $1"
cd /
exec env -i PATH=/usr/bin:/bin HOME=/nowhere XDG_STATE_HOME="${XDG_STATE_HOME-}" sh -c "$2"
"""
# This test job starts two children: one in the job's process group, and one in a new session, as torchrun does. The job
# prints the three pids and its claim id, and then waits for a line of input.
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
    """Stands in for a job with child processes, for testing that `shoal exec` controls the whole process tree.

    `exec` is the `shoal exec` process, `command` lists the job's three processes, and `claim` is the job's claim id.
    `keeper` is the job's parent process, which holds the claim.
    """

    def __init__(self, process):
        self.exec = process
        line = process.stdout.readline()
        assert line, process.stderr.read()
        report = json.loads(line)
        self.claim = report["claim"]
        self.command = [psutil.Process(pid) for pid in report["pids"]]
        self.keeper = self.command[0].parent()

    def alive(self):
        return [process for process in self.command if is_alive(process)]

    def finish(self):
        """Sends the job the input line that lets it exit. Returns the exit code, stdout and stderr of `shoal exec`."""
        out, err = self.exec.communicate(b"line\n", timeout=45)
        return self.exec.returncode, out, err


class Lab:
    """A cluster of the two agents `home` and `away`, with methods that run shoal commands on `home`.

    The commands run in `directory`, with `variables` as their environment.
    """

    def __init__(self, directory, home, away, variables):
        self.directory, self.home, self.away = directory, home, away
        self.variables = variables | {"SHOAL_API_SOCKET": str(home.socket)}
        self._started, self._families = [], []

    def start(self, *words, command="exec", variables=None, **how):
        """Starts `shoal COMMAND WORDS...` with pipes and without a terminal, and returns the process.

        `variables` are added to the environment. Other keywords go to `subprocess.Popen`.
        """
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen(
            [*self.home.within, sys.executable, "-m", "shoal.agent.cli", command, *words],
            env=self.variables | (variables or {}),
            **{"cwd": self.directory, "start_new_session": True} | pipes | how,
        )
        self._started.append(process)
        return process

    def run(self, *words, data=b"", **how):
        """Runs a shoal command (by default `exec`) with the input `data`. Returns its exit code, stdout and stderr."""
        process = self.start(*words, **how)
        out, err = process.communicate(data, timeout=45)
        return process.returncode, out, err

    def family(self, *words, stubborn=False):
        """Starts a test job with two child processes under `shoal exec`, and returns it as a `Family`.

        `words` are the options of `shoal exec`. With `stubborn`, the job ignores SIGTERM.
        """
        family = Family(self.start(*words, "--", sys.executable, "-Sc", FAMILY, *["stubborn"] * stubborn))
        self._families.append(family)
        return family

    def claims(self):
        return [claim for agent in (self.home, self.away) for claim in agent.call("claims")["claims"]]

    def keeps_gpus(self):
        """Returns whether the cluster is reserving any idle GPU for work that is waiting to start."""
        return any(gpu["state"] == "kept" for gpu in self.home.call("gpus")["gpus"])

    def clean(self):
        """Kills the shoal commands and the test jobs that were started through this object."""
        for process in self._started:
            with process:
                process.kill()
        for process in (process for family in self._families for process in family.alive()):
            process.kill()
        self._started, self._families = [], []


@pytest.fixture(scope="session")
def make_lab(system_helpers, free_port):
    """Returns a context manager function that starts the agents `home` and `away`, and yields them as a `Lab`.

    Its optional argument `hosts` is a pair of virtual network hosts for the two agents. By default, both use loopback.
    """
    agent_process, environment, wait_until = system_helpers

    def configure_agent(directory, name, host, peers):
        """Returns a new agent with two simulated GPUs, which will join `peers`. If `host` is None, it uses loopback."""
        gossip = {"bind": host.address, "allow_plaintext": True} if host else {"bind": f"127.0.0.1:{free_port()}"}
        gossip["seeds"] = [peer.address for peer in peers]
        agent = agent_process(directory, name, {"gossip": gossip, "labels": LABELS})
        agent.within = host.within if host else ()
        agent.may_fork = True
        return agent

    def knows_both_nodes(agent):
        return len(agent.call("find", {"gpus": 2})["nodes"]) == 2

    @contextlib.contextmanager
    def make_lab(hosts=(None, None)):
        """Runs a cluster of two agents with a fake ssh, and afterwards removes all its processes and files."""
        directory = Path(tempfile.mkdtemp(prefix="shoal-test-"))
        agents = []
        with contextlib.ExitStack() as stack:
            stack.callback(shutil.rmtree, directory)
            stack.callback(kill_all, directory / "state")
            for name, host in zip(("home", "away"), hosts, strict=True):
                agent = configure_agent(directory, name, host, peers=agents)
                agent.start()
                stack.callback(agent.kill)
                agents.append(agent.ready())
            wait_until(lambda: all(knows_both_nodes(agent) for agent in agents), "all GPUs")

            fake_ssh = directory / "ssh"
            fake_ssh.write_text(SSH)
            fake_ssh.chmod(0o755)
            variables = environment(SHOAL_SSH=str(fake_ssh), XDG_STATE_HOME=f"{directory}/state")
            lab = Lab(directory, *agents, variables)
            stack.callback(lab.clean)
            yield lab

    return make_lab


@pytest.fixture(scope="package")
def shared_lab(make_lab):
    with make_lab() as lab:
        yield lab


@pytest.fixture
def lab(shared_lab, eventually):
    """Yields the two-node cluster that the tests share. After each test, waits until all GPUs are free again."""
    yield shared_lab
    shared_lab.clean()
    eventually(lambda: shared_lab.claims() == [], "the release of all claims")
    eventually(lambda: not shared_lab.keeps_gpus(), "the end of the hold for a worker's replacement")


@pytest.fixture(params=["home", "away"])
def node(request):
    """Runs a test twice: with its job on the local node ("home"), and on the node reached by ssh ("away")."""
    return request.param


class Shell:
    """An interactive bash on a pseudo-terminal, in which a test types commands on the cluster's node `home`."""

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
        """Types `text` into the terminal.

        If the regular expression `expected` is given, waits until it appears, and returns the output up to its end.
        """
        os.write(self.master, text.encode())
        return expected and self.expect(expected)

    def expect(self, pattern):
        """Waits until the terminal's output matches the regular expression `pattern`.

        Returns the output up to the end of the match. The next call searches only the output after that.
        """
        while not (match := re.search(pattern, self._seen)):
            assert select.select([self.master], [], [], 45)[0], f"no {pattern!r} in {self._seen!r}"
            self._seen += os.read(self.master, 4096).decode()
        before, self._seen = self._seen[: match.end()], self._seen[match.end() :]
        return before


@pytest.fixture
def shell(lab):
    shell = Shell(lab)
    yield shell
    os.close(shell.master)
    shell.process.wait(45)
