"""A user's shell on the node `home` of a lab, with a queue of its own, and the examples of docs/guides/tools.md."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import network_lab
import pytest

GUIDES = Path(__file__).parents[4] / "docs/guides"
MANUAL = "".join((GUIDES / name).read_text() for name in ("tools.md", "slurm.md"))
# A replacement of ssh that runs COMMAND on the host of `away`.
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
cd /
exec {within} env -i PATH=/usr/bin:/bin HOME={home} TMPDIR={home} sh -c "$2"
"""
PATIENCE = 180


class User:
    """Runs commands in a directory of its own. `python` and `shoal` are those of the tests."""

    def __init__(self, lab, eventually):
        self.lab, self.eventually, self._started = lab, eventually, []
        self.directory = Path(tempfile.mkdtemp(dir=lab.directory))

    @staticmethod
    def examples(heading):
        """Returns the fenced blocks of a section of the manual."""
        section = MANUAL.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        return re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)

    def write(self, name, text):
        (self.directory / name).write_text(text)

    def read(self, pattern):
        return sorted(path.read_text() for path in self.directory.glob(pattern))

    def start(self, script):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        line = [*self.lab.home.within, "sh", "-ec", script]
        self._started.append(
            subprocess.Popen(line, cwd=self.directory, env=self.lab.variables, start_new_session=True, **pipes)
        )
        return self._started[-1]

    def run(self, script, *, fails=False):
        """Returns the output and the errors of a shell script."""
        process = self.start(script)
        out, err = process.communicate(timeout=PATIENCE)
        assert bool(process.returncode) == fails, out + err
        return out, err

    def python(self, program):
        """Returns what the program has printed last, as JSON."""
        self.write("program.py", program)
        return json.loads(self.run("python program.py")[0].splitlines()[-1])

    def tasks(self, job):
        return json.loads(self.run(f"shoal jobs {job} -o json")[0])["jobs"]

    def await_claims(self, count):
        self.eventually(lambda: len(self.lab.claims()) == count, f"{count} claims", within=PATIENCE)

    @contextlib.contextmanager
    def only_away(self):
        """Takes the GPUs of `home`, so that a recipe's jobs must go to the other node."""
        with self.lab.home.client() as agent, agent.reserve(node="home", gpus=2):
            yield

    def clean(self):
        for process in self._started:
            with process, contextlib.suppress(ProcessLookupError):
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGTERM)
        if self.lab.claims():
            self.run("shoal cancel --all")
            self.await_claims(0)
            pytest.fail("the test has left claims")


def _with_queue(lab):
    home, ssh = lab.directory / "login", lab.directory / "ssh-with-home"
    home.mkdir(exist_ok=True)
    ssh.write_text(SSH.format(within=" ".join(lab.away.within), home=home))
    ssh.chmod(0o755)
    path = f"{Path(sys.executable).parent}:{lab.variables['PATH']}"
    own = {"HOME": str(home), "TMPDIR": str(home), "XDG_STATE_HOME": str(home / ".local/state")}
    lab.variables |= own | {"SHOAL_SSH": str(ssh), "PATH": path}
    return lab


@pytest.fixture(scope="package")
def loopback_lab(make_lab):
    with make_lab() as lab:
        yield _with_queue(lab)


@pytest.fixture(scope="package")
def closed_lab(make_lab):
    """Two hosts on a network that leads nowhere, for the runtimes that look for outside addresses."""
    if why := network_lab.why_not():
        pytest.skip(why)
    with network_lab.Network() as network, make_lab([network.host("home"), network.host("away")]) as lab:
        yield _with_queue(lab)


@pytest.fixture
def user(loopback_lab, eventually):
    yield (user := User(loopback_lab, eventually))
    user.clean()


@pytest.fixture
def closed_user(closed_lab, eventually):
    yield (user := User(closed_lab, eventually))
    user.clean()
