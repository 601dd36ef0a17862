"""A fixture for tests in which standalone agents and agents embedded in programs share one machine and its GPU."""

import base64
import contextlib
import json
import os
import subprocess
import sys
import uuid

import pytest
from fake_nvidia import FakeDriver, gpu

HOST = """
import contextlib, json, sys
from shoal.agent import AgentThread, Config
with AgentThread(Config.of(json.loads(sys.argv[1]))) as agent, contextlib.ExitStack() as stack:
    keep = stack.enter_context
    for line in sys.stdin:
        print(json.dumps(eval(line), default=str), flush=True)
"""


class Program(subprocess.Popen):
    """A Python process with an embedded agent. Calling this object evaluates an expression in that process."""

    def __call__(self, expression):
        print(expression, file=self.stdin, flush=True)
        return json.loads(self.stdout.readline())


class Machine:
    """Stands in for a machine with one GPU, for testing how several agents on one machine share that GPU.

    A test starts standalone agents and agents embedded in programs. All join the cluster of `desk`, an agent without
    GPUs. The attribute `shoal` is a client of `desk`.
    """

    def __init__(self, agents, directory, stack):
        self._agents, self._stack = agents, stack
        # Give the fake GPU a random UUID. Agents on one host tell each other which GPUs they manage, so a fixed UUID
        # would make parallel tests appear to share one GPU.
        self.uuid = f"GPU-{uuid.uuid4()}"
        self.driver = FakeDriver(directory / "driver", gpu(self.uuid))
        key = directory / "key"
        key.touch(0o600)
        key.write_bytes(base64.b64encode(os.urandom(32)))
        self.desk = agents("desk", gossip={"key_file": str(key)}).start().ready()
        self._gossip = {"key_file": str(key), "seeds": [self.desk.address]}
        self.shoal = stack.enter_context(self.desk.client())

    def service(self, name="box", release=None, **settings):
        """Starts a standalone agent that detects the machine's GPU, and returns the agent once it responds."""
        agent = self._agents(name, gossip=self._gossip, detect={"enabled": True}, **settings)
        return (agent.of_release(release) if release else agent).start(**self.driver.environment).ready()

    def program(self, name, under=(), labels=(), **gossip):
        """Starts a Python process with an embedded agent called `name`, and returns it as a `Program`.

        `under` is a prefix for the command, `labels` are additional node labels, and other keywords are gossip
        settings.
        """
        gossip = {"bind": "127.0.0.1:0", "profile": "local", **self._gossip, **gossip}
        settings = {"node": {"name": name}, "gossip": gossip, "api": "none", "labels": {"app": name, **dict(labels)}}
        command, pipe = [*under, sys.executable, "-c", HOST, json.dumps(settings)], subprocess.PIPE
        program = Program(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | self.driver.environment)
        self._stack.enter_context(program)
        self._stack.callback(program.kill)
        return program

    def computes(self, *pids):
        """Makes the fake driver report that exactly these processes use the GPU, with 100 MiB each."""
        self.driver.set(gpu(self.uuid, used=100 * len(pids), processes=[[pid, 100] for pid in pids]))

    def offering(self):
        """Returns the names of the alive nodes that offer at least one GPU to the cluster."""
        rows = self.shoal.call("capacity")["nodes"]
        return [row["name"] for row in rows if row["gpus"] and row["state"] == "alive"]


@pytest.fixture
def machine(agents, directory):
    with contextlib.ExitStack() as stack:
        yield Machine(agents, directory, stack)
