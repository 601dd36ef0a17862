"""Thespian: an actor system joins with one line, and an actor has its claim for as long as it lives."""

import pytest

pytest.importorskip("thespian", reason="Thespian is not installed")

# Each actor system and each program that creates actors imports this module.
ACTORS = """
import os, subprocess, time
from thespian.actors import Actor

AT_IMPORT = os.environ["CUDA_VISIBLE_DEVICES"] if "SHOAL_CLAIM" in os.environ else "too early"

class Resizer(Actor):
    def __init__(self):
        self.engine = subprocess.Popen(["sleep", "200"], start_new_session=True)
        self.seen = [os.getpid(), os.environ["SHOAL_NODE"], AT_IMPORT]

    def receiveMessage(self, message, sender):
        if message == "where":
            self.send(sender, self.seen)

class Broken(Resizer):
    def __init__(self):
        raise OSError("no model")

class Slow(Resizer):
    def __init__(self):
        super().__init__()
        while not os.path.exists(os.environ["HOME"] + "/loaded"):
            time.sleep(0.05)

class Picky(Resizer):
    @staticmethod
    def actorSystemCapabilityCheck(capabilities, requirements):
        return "camera" in capabilities
"""

SYSTEM = """
import sys, threading
from thespian.actors import ActorExitRequest, ActorSystem
from shoal.agent.integrations.thespian import address_of, create_actor, join, worker_of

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


def test_thespian_actor_holds_its_claim_for_as_long_as_it_runs(
    network, hosts, directory, user, check_actors, eventually
):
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


@pytest.mark.big
def test_a_published_actor_is_ready_after_its_constructor(network, hosts, directory, user, eventually):
    one, two = hosts
    (directory / "resizer.py").write_text(ACTORS)
    first, _ = (user(SYSTEM, network.hosts["one"].v4, on=agent) for agent in hosts)
    eventually(lambda: len(one.client().find("runtime(thespian)")) == 2, "the runtime on both nodes")

    def states():
        return [worker.state for worker in one.client().workers("resize")]

    assert "letters, digits" in first("create_actor(system, 'resizer.Slow', gpus=1, publish='a b')")
    assert "has ended at its start" in first("create_actor(system, 'resizer.Broken', gpus=1, publish='resize')")
    assert first("create_actor(system, 'resizer.Picky', gpus=1, publish='resize')").startswith("NoCompatibleSystem")
    eventually(lambda: not two.client().claims() and not states(), "the end of their claims")

    create = "lambda: actors.update(a=create_actor(system, 'resizer.Slow', gpus=1, publish='resize', labels={'v': 2}))"
    assert first(f"threading.Thread(target={create}).start()") is None
    eventually(lambda: states() == ["starting"], "the worker before the end of its constructor")
    (directory / "loaded").touch()
    eventually(lambda: first("'a' in actors"), "the end of create_actor")
    (worker,) = one.client().workers("resize")
    assert worker.labels["v"] == 2
    assert first("[worker_of(actors['a']).node, worker_of(actors['a']).claim_id]") == ["two", worker.instance]
    assert first(f"system.ask(address_of({worker.handle!r}), 'where', 30)")[1] == "two"

    assert two.client().cancel(worker.claim_id) > 2
    assert two.client().workers("resize") == ()
    assert first("where('a')")[1] == "two", "it serves a moment longer"
    eventually(lambda: not two.client().claims(), "the end of the cancelled actor")
