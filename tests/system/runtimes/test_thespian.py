"""Thespian: an actor system joins with one line, and an actor has its claim for as long as it lives."""

import pytest

pytest.importorskip("thespian", reason="Thespian is not installed")

# Each actor system and each program that creates actors imports this module.
ACTORS = """
import os
from thespian.actors import Actor

AT_IMPORT = os.environ["CUDA_VISIBLE_DEVICES"] if "SHOAL_CLAIM" in os.environ else "too early"

class Resizer(Actor):
    def __init__(self):
        self.seen = [os.getpid(), os.environ["SHOAL_NODE"], AT_IMPORT]

    def receiveMessage(self, message, sender):
        if message == "where":
            self.send(sender, self.seen)

class Picky(Resizer):
    @staticmethod
    def actorSystemCapabilityCheck(capabilities, requirements):
        return "camera" in capabilities
"""

SYSTEM = """
import sys
from thespian.actors import ActorExitRequest, ActorSystem
from shoal.agent.integrations.thespian import create_actor, join

system = ActorSystem("multiprocTCPBase", {"Convention Address.IPv4": (sys.argv[1], 1900)})
join(system)
actors = {}

def create(name, **wanted):
    from resizer import Resizer
    actors[name] = create_actor(system, Resizer, **wanted)

def where(name):
    return system.ask(actors[name], "where", 30)

def end(name):
    system.tell(actors[name], ActorExitRequest())
"""


def test_an_actor_lives_under_its_claim(network, hosts, directory, user, check_actors, eventually):
    one, two = hosts
    (directory / "resizer.py").write_text(ACTORS)
    first, second = (user(SYSTEM, network.hosts["one"].v4, on=agent) for agent in hosts)
    assert second("join(system)") is None
    assert len(two.client().show().runtimes) == 1
    check_actors("thespian", first, one, two)
    assert first("create_actor(system, 'resizer.Picky', gpus=1)").startswith("NoCompatibleSystemForActor: the capab")
    eventually(lambda: not two.client().claims(), "the end of the refused actor's claim")

    assert second("system.shutdown()") is None
    eventually(lambda: two.client().show().runtimes == (), "the end of the publication with its system")
