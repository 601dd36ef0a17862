"""An agent that is too old stays a member, but neither makes nor gets calls."""

import base64
import subprocess

import pytest
import scene
from releases import TODAY, TOO_OLD, python
from shoal.agent import Client
from shoal.agent.errors import Refused

from tests.system.conftest import PATIENCE, environment, wait_until

REASON = "its agent has release 0.18.0; upgrade it to 0.19.0 or later"


@pytest.fixture
def pair(agents, directory):
    """Starts today's agent and an old one. Only today's can be asked with the fixtures' client."""
    new = scene.make(agents, directory, "new", TODAY, scene.PLAIN).start().ready()
    old = scene.make(agents, directory, "old", TOO_OLD, scene.GPU_BOX, seed=new).start()
    wait_until(lambda: new.rows().get("old", {}).get("vitals"), "the old node")
    wait_until(lambda: run(TOO_OLD, old, "show new")["code"] == 0, "the new node")
    return new, old


def run(release, agent, command):
    (outcome,) = scene.run(release, agent, [command], "table")
    return outcome


def test_old_node_is_shown_as_cordoned_and_gets_no_work(pair):
    new, old = pair
    row = new.rows()["old"]
    assert (row["state"], row["schedulable"], row["schedule_reason"]) == ("alive", "cordoned", REASON)
    assert REASON in run(TODAY, new, "show old")["out"]
    assert not new.call("reserve", {"claim_id": "any", "gpus": 1})["ok"]
    for command in ("claims --all", "gpus", "claim old --cpus 1", "uncordon old", "exec --on old -- true"):
        outcome = run(TODAY, new, command)
        assert outcome["code"] != 0
        assert REASON in outcome["err"], command
    for command in ("workers", "jobs", "exec -- true"):
        assert run(TODAY, new, command)["code"] == 0, command
    assert '"claims": []' in scene.run(TOO_OLD, old, ["claims"])[0]["out"]


def test_call_from_an_old_agent_is_refused_with_the_reason(pair):
    new, old = pair
    outcome = run(TOO_OLD, old, "claim new --cpus 1")
    assert outcome["code"] != 0
    assert f"calls from old are refused: {REASON}" in outcome["err"]
    assert new.call("claims")["claims"] == []


def test_client_refuses_an_old_agent_and_names_both_releases(pair):
    _, old = pair
    with Client(old.socket) as shoal, pytest.raises(Refused, match=r"release 0\.18\.0.* needs 0\.19\.0"):
        shoal.members()


def test_client_of_a_refused_release_is_still_served(agent_of):
    """Requests do not name the client's release."""
    command = [*python(TOO_OLD), scene.HERE / "program.py", agent_of(TODAY).socket]
    subprocess.run(command, env=environment(), timeout=3 * PATIENCE, check=True)


@pytest.mark.long  # a rotation waits 10 s before it drops the old key
def test_key_rotation_reaches_an_old_node(pair, directory, eventually):
    new, _ = pair
    (directory / "new.key").touch(0o600)
    (directory / "new.key").write_bytes(base64.b64encode(bytes(range(32, 64))))
    (old_key,) = new.call("keys_list")["keys"]
    assert run(TODAY, new, "keys rotate new.key")["code"] == 0

    def keys():
        return [(key["id"] == old_key["id"], key["using"]) for key in new.call("keys_list")["keys"]]

    eventually(lambda: keys() == [(False, 2)], "the new key on both nodes")
