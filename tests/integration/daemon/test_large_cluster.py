"""In a large cluster, the first question does not wait for an import in the event loop."""

import threading

import trio
from shoal.agent import Config, open_agent
from shoal.agent.api.calls import table


def config(*seeds):
    return Config.of(
        {
            "node": {"leave_on_stop": False},
            "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": seeds},
            "api": "none",
            "detect": {"enabled": False},
        }
    )


async def test_call_handlers_are_imported_in_a_thread_when_the_cluster_becomes_large(monkeypatch):
    load, asked, threads = table._import_call_handler, threading.Event(), set()

    def noted(name):
        threads.add(threading.current_thread())
        if name == "place":
            asked.set()
        return load(name)

    monkeypatch.setattr(table, "_import_call_handler", noted)
    monkeypatch.setattr("shoal.agent.cluster.roster.LARGE_CLUSTER_NODES", 2)
    async with open_agent(config()) as one:
        await trio.testing.wait_all_tasks_blocked()
        assert not threads
        async with open_agent(config(one.address)):
            assert await trio.to_thread.run_sync(asked.wait, 20)
    assert threading.current_thread() not in threads
