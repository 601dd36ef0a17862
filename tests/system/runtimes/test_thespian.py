"""Thespian: shoal selects the node, and the actor system on that node creates the actor."""

import contextlib
import os
import signal
import time

import pytest

pytest.importorskip("thespian", reason="Thespian is not installed")

# Each actor system and each program that creates actors imports this module.
ACTORS = """
import contextlib
import os
from thespian.actors import Actor

class Resizer(Actor):
    @staticmethod
    def actorSystemCapabilityCheck(capabilities, requirements):
        return capabilities["node"] == requirements["node"]

    def receiveMessage(self, message, sender):
        if message == "where":
            self.send(sender, os.getppid())  # the process of its actor system
"""

SYSTEM = """
import sys
from resizer import Resizer
from shoal.agent import Client
from thespian.actors import ActorSystem

api, name, port, leader = sys.argv[1:]
system = ActorSystem("multiprocTCPBase", {
    "Admin Port": int(port), "Convention Address.IPv4": ("127.0.0.1", int(leader)), "node": name,
})
process = system.ask(system.createActor(Resizer, {"node": name}), "where", 30)
with Client(api) as shoal, shoal.published("thespian", "main", f"127.0.0.1:{port}", actors=["Resizer"]):
    print(process, flush=True)
    sys.stdin.read()
"""

USER = """
import sys
from resizer import Resizer
from shoal.agent import Client
from thespian.actors import ActorSystem

api, leader = sys.argv[1:]
system = ActorSystem("multiprocTCPBase", {"Admin Port": int(leader)})
with Client(api) as shoal:
    for requirement in sys.stdin:
        node = shoal.find(requirement + ", runtime(thespian, actor=Resizer)", limit=1).nodes[0]
        actor = system.createActor(Resizer, {"node": node.name})
        print(node.name, system.ask(actor, "where", 30), flush=True)
"""


def test_an_actor_is_created_on_the_node_that_suits_and_never_on_a_dead_one(
    agents, directory, python, free_port, eventually
):
    (directory / "resizer.py").write_text(ACTORS)
    one = agents("one").start().ready()
    small, big = {"gpu_vram_mb": 16384}, {"gpu_vram_mb": 24576}
    others = [
        agents(name, gossip={"seeds": [one.address]}, labels=gpu) for name, gpu in (("two", big), ("three", small))
    ]
    nodes = [one, *(agent.start().ready() for agent in others)]
    ports = [str(free_port()) for _ in range(3)]
    systems = {}
    try:
        for node, port in zip(nodes, ports, strict=True):
            systems[node.name] = int(python(SYSTEM, str(node.socket), node.name, port, ports[0]).stdout.readline())
        eventually(lambda: len(one.client().find("runtime(thespian)")) == 3, "the systems on all nodes")
        user = python(USER, str(one.socket), ports[0])

        def placed(requirement):
            print(requirement, file=user.stdin, flush=True)
            return user.stdout.readline().split()

        assert placed("gpu_vram_mb>=20GiB") == ["two", str(systems["two"])]
        os.killpg(os.getpgid(systems["two"]), signal.SIGKILL)
        nodes[1].kill()
        killed = time.monotonic()
        eventually(lambda: one.states()["two"] == "dead", "the failure of two")
        assert placed("gpu_vram_mb>=8GiB") == ["three", str(systems["three"])]
        assert time.monotonic() - killed < 15, "Thespian alone waits 50 s for the dead system"
    finally:
        for process in systems.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(os.getpgid(process), signal.SIGKILL)
