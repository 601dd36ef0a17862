"""A program that watches through a client works unchanged with an embedded agent."""

import contextlib

import pytest
import trio
from shoal.agent import AgentThread, Client, Config, open_agent
from shoal.agent.errors import AgentClosed

TABLES = {
    "node": {"name": "one", "state_dir": ""},
    "gossip": {"bind": "127.0.0.1:0"},
    "detect": {"enabled": False},
    "labels": {"tier": "iron", "zone": "a"},
}


def check(snapshot, change):
    assert (snapshot.kind, [(node.name, node.labels) for node in snapshot.nodes]) == (
        "snapshot",
        [("one", {"zone": "a"})],
    )
    assert (change.keys, change.node.labels) == (("rack",), {"rack": 7, "zone": "a"})


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_blocking_watch_has_a_snapshot_and_then_the_changes(tmp_path, is_embedded):
    path = str(tmp_path / "s")
    with AgentThread(Config.of({**TABLES, "api": {"socket": path}})) as agent, Client(path) as client:
        changes = (agent if is_embedded else client).watch(labels=iter(["rack", "zone"]))
        snapshot = next(changes)
        agent.set_labels({"rack": 7})
        check(snapshot, next(change for change in changes if change.keys))
    with pytest.raises(AgentClosed):
        list(changes)


async def test_a_watch_in_the_loop_of_the_agent_has_a_snapshot_and_then_the_changes():
    config = Config.of({**TABLES, "api": "none"})
    async with open_agent(config) as agent, contextlib.aclosing(agent.watch(labels=iter(["rack", "zone"]))) as changes:
        snapshot = await anext(changes)
        agent.set_labels({"rack": 7})
        with trio.fail_after(30):
            while not (change := await anext(changes)).keys:
                pass
        check(snapshot, change)
