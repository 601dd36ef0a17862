"""A program that watches through a client works unchanged with an embedded agent."""

import contextlib

import pytest
from shoal.agent import AgentThread, Client, Config, open_agent
from shoal.agent.errors import AgentClosed, BadArgument

TABLES = {
    "node": {"name": "one", "state_dir": ""},
    "gossip": {"bind": "127.0.0.1:0"},
    "detect": {"enabled": False},
    "labels": {"tier": "iron", "zone": "a"},
}


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_blocking_watch_resumes_and_has_bookmarks(tmp_path, monkeypatch, is_embedded):
    monkeypatch.setattr("shoal.agent.api.calls.watch.BOOKMARK_SECONDS", 0.01)
    path = str(tmp_path / "s")
    with AgentThread(Config.of({**TABLES, "api": {"socket": path}})) as agent, Client(path) as client:
        shoal = agent if is_embedded else client
        first = next(shoal.watch(resume="other-1"))
        with shoal.published("r", "1", "h") as answer:
            node = {"node_id": agent.token[0], "generation": agent.token[1]}
            assert answer == {"published": True, **node, "user": shoal.workers("r")[0].user}
        changes, seen = shoal.watch(resume=first.token, bookmarks=True), []
        while (change := next(changes)).kind != "bookmark":
            seen.append(change)
        assert (first.kind, seen[0].kind, change.token) == ("resync", "resumed", seen[-1].token)
        assert ("r/1",) in [change.keys for change in seen]
        with pytest.raises(BadArgument):
            next(shoal.watch(resume=5))
    with pytest.raises(AgentClosed):
        list(changes)


async def test_a_watch_in_the_loop_of_the_agent_resumes_and_has_bookmarks(monkeypatch):
    monkeypatch.setattr("shoal.agent.api.calls.watch.BOOKMARK_SECONDS", 0.01)
    async with open_agent(Config.of({**TABLES, "api": "none"})) as agent:
        async with contextlib.aclosing(agent.watch()) as changes:
            token, seen = (await anext(changes)).token, []
        agent.set_labels({"rack": 7})
        async with contextlib.aclosing(agent.watch(resume=token, bookmarks=True)) as changes:
            while (change := await anext(changes)).kind != "bookmark":
                seen.append(change)
        assert (seen[0].kind, seen[1].keys, change.token) == ("resumed", ("rack",), seen[-1].token)
