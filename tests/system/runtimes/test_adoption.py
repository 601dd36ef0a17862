"""The part that the actors of all runtimes share: a process that has adopted a claim."""

import contextlib
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait

import psutil
import pytest
from shoal.agent import Client, NotReserved
from shoal.agent.integrations.adoption import reserved, wait_until_runtime_instances_are_listed
from shoal.capabilities import parse_requirement
from shoal.placement import Options

ACTOR = """
import signal, time
from shoal.agent import Client
from shoal.agent.integrations.adoption import reserved

def stay(_number, _frame):
    print(len(Client().claims()), flush=True)

signal.signal(signal.SIGTERM, stay)
with Client() as shoal, shoal.published("troupe", "main", "here"):
    with reserved(shoal, "troupe", None, {"cpus": 1, "time": "20s"}) as (claim, _):
        claim.adopt()
time.sleep(300)
"""
SAVING_ACTOR = """
import signal, sys, time
from shoal.agent import Client
from shoal.agent.integrations.adoption import reserved

def save(_number, _frame):
    time.sleep(7)
    print("saved", flush=True)
    sys.exit()

signal.signal(signal.SIGTERM, save)
with Client() as shoal, shoal.published("troupe", "main", "here"):
    with reserved(shoal, "troupe", None, {"cpus": 1}) as (claim, _):
        claim.adopt()
print(claim.claim.claim_id, flush=True)
time.sleep(300)
"""
STUBBORN_ACTOR = """
import signal, sys, time
from shoal.agent import Client
from shoal.agent.integrations.adoption import reserved

signal.signal(signal.SIGTERM, lambda *_: print(time.monotonic(), flush=True))
with Client() as shoal, shoal.published("troupe", "main", "here"):
    with reserved(shoal, "troupe", None, {"cpus": 1, "claim_id": "actor", "grace": "2s"}, *sys.argv[1:]) as (claim, _):
        claim.adopt()
print("adopted", flush=True)
time.sleep(300)
"""
PARENT = """
import os, subprocess, sys, time
from shoal.agent import Client
from shoal.agent.integrations.adoption import reserved

bystander = subprocess.Popen(["sleep", "200"], env={**os.environ, "SHOAL_CLAIM": "actor"})
with Client() as shoal, shoal.published("troupe", str(os.getpid()), "here"):
    with reserved(shoal, "troupe", None, {"cpus": 0.1, "ttl_s": 8, "claim_id": "actor"}) as (claim, _):
        claim.adopt()
script = "trap 'echo term' TERM; echo $$ $0; while :; do sleep 0.1; done"
subprocess.Popen(["sh", "-c", script, str(bystander.pid)], env={"PATH": os.environ["PATH"]}, start_new_session=True)
time.sleep(300)
"""


def lives(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def test_the_claim_of_a_killed_actor_lasts_until_its_child_is_dead(agents, python, eventually):
    agent = agents("one").start().ready()
    actor = python(PARENT, on=agent)
    child, bystander = map(int, actor.stdout.readline().split())
    actor.kill()
    assert actor.stdout.readline() == "term\n"
    eventually(lambda: not agent.call("claims")["claims"])
    assert (lives(child), lives(bystander)) == (False, True)


@pytest.mark.long
def test_exit_of_an_actor_does_not_stop_its_successor_with_the_same_claim_id(agents, python, eventually, throughout):
    agent = agents("one").start().ready()
    first = int(python(PARENT, on=agent).stdout.readline().split()[0])
    assert agent.call("release", {"claim_id": "actor"})["released"]
    second = int(python(PARENT, on=agent).stdout.readline().split()[0])
    eventually(lambda: not lives(first))
    throughout(0.5, lambda: lives(second))


@pytest.mark.big
def test_actor_gets_sigterm_and_then_sigkill_while_its_time_limited_claim_is_still_held(agents, python):
    actor = python(ACTOR, on=agents("one").start().ready())
    assert actor.wait(120) == -signal.SIGKILL
    assert actor.stdout.read() == "1\n", "at SIGTERM, the claim must still keep other work away"


@pytest.mark.big
def test_an_actor_whose_claim_is_released_has_time_for_a_checkpoint(agents, python):
    agent = agents("one").start().ready()
    actor = python(SAVING_ACTOR, on=agent)
    assert agent.call("release", {"claim_id": actor.stdout.readline().strip()})["released"]
    assert (actor.wait(120), actor.stdout.read()) == (0, "saved\n")


@pytest.mark.parametrize("publish", [(), pytest.param(("infer",), marks=pytest.mark.long)])
def test_the_grace_of_an_actor_is_the_time_from_sigterm_to_sigkill(agents, python, publish):
    agent = agents("one").start().ready()
    actor = python(STUBBORN_ACTOR, *publish, on=agent)
    assert actor.stdout.readline() == "adopted\n"
    assert 2 < agent.call("cancel", {"claim_id": "actor"})["limit_s"] <= 5
    terminated = float(actor.stdout.readline())
    assert actor.wait(120) == -signal.SIGKILL
    assert 1 < time.monotonic() - terminated < 4.5, "without grace=, it is killed after 5 s or more"


def test_await_published_blocks_until_the_agent_lists_every_instance(agents, monkeypatch):
    agent = agents("one")
    monkeypatch.setenv("SHOAL_API_SOCKET", str(agent.socket))
    wait_until_runtime_instances_are_listed("ray", {"a"})  # a driver without an agent gets no error
    with agent.start().ready().client() as client, client.published("ray", "a", "a"), ThreadPoolExecutor() as pool:
        joining = pool.submit(wait_until_runtime_instances_are_listed, "ray", {"a", "b"})
        assert not wait([joining], 0.5).done
        with client.published("ray", "b", "b"):
            joining.result(5)  # sooner than it gives up


def test_fallback_requirement_only_matches_nodes_that_publish_the_runtime(agents):
    elsewhere = parse_requirement("!spare | rack=y")
    with Client(agents("one").start().ready().socket) as shoal:
        for options in (Options(fallbacks=(elsewhere,)), {"fallbacks": [elsewhere.to_wire()]}, {"fallbacks": [""]}):
            wanted = {"cpus": 0.1, "require": "rack=z", "options": options}
            with pytest.raises(NotReserved), reserved(shoal, "troupe", None, wanted):
                pass
            with shoal.published("troupe", "main", "here"), reserved(shoal, "troupe", None, wanted) as (_, handle):
                assert handle == "here"
