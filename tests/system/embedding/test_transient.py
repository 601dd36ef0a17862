"""Programs that have ended leave nothing behind at a service."""

import base64
import json
import os
import subprocess
import sys

import psutil
import pytest

# Forks each run, so that it costs no imports. Every tenth one crashes.
SCRIPT = """
import json, os, sys, time
from shoal.agent import AgentThread, Config
settings, runs = json.loads(sys.argv[1]), int(sys.argv[2])

def run(crashes):
    with AgentThread(Config.of(settings)) as agent, agent.published("actor", "a", "handle"):
        agent.joined(60)
        time.sleep(0.5)
        if crashes:
            os._exit(0)

run(False)
running = 0
for number in range(1, runs):
    if not os.fork():
        run(number % 10 == 1)
        os._exit(0)
    running += 1
    while running >= (1 if number == runs - 1 else 12):
        assert os.wait()[1] == 0
        running -= 1
"""


@pytest.fixture
def desk(agents, directory):
    key = directory / "key"
    key.touch(0o600)
    key.write_bytes(base64.b64encode(os.urandom(32)))
    return agents("desk", gossip={"key_file": str(key)}, log={"level": "error"}).start().ready()


def run_script(desk, runs):
    gossip = {"bind": "127.0.0.1:0", "seeds": [desk.address], "key_file": str(desk.config.with_name("key"))}
    quiet = {"api": "none", "detect": {"enabled": False}, "log": {"level": "error"}}
    settings = {"node": {"name": "script"}, "gossip": gossip | {"profile": "local"}, **quiet}
    subprocess.run([sys.executable, "-c", SCRIPT, json.dumps(settings), str(runs)], check=True)


def assert_nothing_is_left(desk, eventually):
    eventually(lambda: desk.states() == {"desk": "alive"}, within=90)
    status = desk.status()
    assert not any(status[field] for field in ("isolated", "missed", "forgotten"))
    files = [path.read_bytes() for path in desk.state.rglob("*") if path.is_file()]
    assert not any(b"script" in content for content in files)
    assert sum(map(len, files)) < 4096


def test_exited_ephemeral_agents_do_not_block_key_rotation(desk, eventually, shoal, directory):
    run_script(desk, 2)
    eventually(lambda: sum(desk.status()["members"][state] for state in ("alive", "suspect")) == 1)
    assert not desk.call("workers")["workers"]
    assert not desk.call("claims", {"all": True})["unanswered"]
    shoal("keys", "gen", "--out", str(directory / "new"))
    assert shoal("keys", "rotate", str(directory / "new"), agent=desk).returncode == 0
    assert_nothing_is_left(desk, eventually)


@pytest.mark.big
def test_agent_memory_and_state_stay_bounded_after_1000_ephemeral_peers(desk, eventually):
    resident = []
    for runs in (1000, 600):  # the first ones fill the tables that have a limit
        run_script(desk, runs)
        assert_nothing_is_left(desk, eventually)
        resident.append(psutil.Process(desk.process.pid).memory_info().rss)
    print("resident bytes:", resident)
    assert resident[1] - resident[0] < 2 << 20


def test_forget_by_name_removes_all_departed_nodes_of_that_name_and_keeps_the_live_node(agents, eventually):
    desk = agents("desk").start().ready()
    twins = [agents(f"twin{n}", node={"name": "twin"}, gossip={"seeds": [desk.address]}).start() for n in range(3)]
    eventually(lambda: [row["name"] for row in desk.call("members")["nodes"]].count("twin") == 3)
    for twin in twins[1:]:
        twin.ready().process.terminate()
    eventually(lambda: desk.status()["members"]["left"] == 2)
    desk.call("forget", {"node": "twin"})
    assert desk.status()["members"] == {"alive": 2, "suspect": 0, "dead": 0, "left": 0}
