"""A small actor runtime on trio with an embedded agent. Each host runs the actors that placement assigns to it by name.

No host decides for the others. All know the same nodes, so all compute the same host for each name. When a host dies or
is drained, only its actors move to their next host.
"""

import contextlib
import socket
import subprocess
import sys

import pytest
from shoal.agent.client.client import Client

from tests.deadlines import PATIENCE

HOST = """
import itertools, sys
import trio
from shoal.agent import Config, open_agent

name, api, seed, *actors = sys.argv[1:]
CONFIG = Config.of({
    "node": {"name": name}, "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": [seed] if seed else []},
    "api": {"socket": api}, "detect": {"enabled": False},
})


async def act(agent, actor, run):
    async def serve(stream):
        async for word in stream:
            if word == b"crash":
                raise ValueError("an actor may fail")
            await stream.send_all(f"{actor} on {name}, run {run}".encode())

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with agent.published("troupe", actor, "%s:%d" % listener.socket.getsockname(), actors=[actor]):
        await trio.serve_listeners(serve, [listener])


async def supervise(agent, actor, scope):
    with scope:
        for run in itertools.count(1):
            try:
                await act(agent, actor, run)
            except* ValueError:
                print(actor, "failed in run", run)


async def main():
    running = {}
    async with open_agent(CONFIG) as agent, trio.open_nursery() as nursery:
        with agent.published("troupe-host", name, name), agent.changes() as changes:
            await agent.wait(3, requirement="runtime(troupe-host)")
            while True:
                for actor in actors:
                    home = agent.find("runtime(troupe-host)", 1, key=actor).nodes
                    if home and home[0].here and actor not in running:
                        running[actor] = trio.CancelScope()
                        nursery.start_soon(supervise, agent, actor, running[actor])
                    elif not (home and home[0].here) and actor in running:
                        running.pop(actor).cancel()
                if agent.show().schedulable == "draining" and len(agent.show().runtimes) == 1:  # no actor is left
                    with agent.published("troupe-host", "report", name, roles=["drained"]):
                        while agent.show().schedulable == "draining":
                            await changes.next_change()
                await changes.next_change()


trio.run(main)
"""
# So many actors that each host gets some: the assignment depends on node ids, which differ in each run.
ACTORS = [f"actor-{number}" for number in range(40)]


def ask(handle, word):
    """Returns the answer of an actor; None when the actor failed or is gone."""
    host, _, port = handle.rpartition(":")
    with (
        contextlib.suppress(ConnectionError),
        socket.create_connection((host, int(port)), timeout=PATIENCE) as connection,
    ):
        connection.sendall(word)
        return connection.recv(100).decode()


@pytest.fixture
def hosts(directory, eventually, clean_environment):
    """Starts three hosts. Returns (process, client) of each by name. The first is the seed of the others."""
    started, seed = {}, ""
    for name in ("one", "two", "three"):
        api = str(directory / f"{name}.sock")
        process = subprocess.Popen([sys.executable, "-c", HOST, name, api, seed, *ACTORS], env=clean_environment())
        started[name] = process, Client(api)
        seed = seed or eventually(
            lambda one=started[name][1]: one.call("status")["addr"], "the start of the first host"
        )
    yield started
    for process, _ in started.values():
        process.kill()
        process.wait()


def homes(client):
    """Returns the node name and the handle of each actor, as this host knows them."""
    return {
        held.instance: (node.name, held.handle)
        for node in client.find("runtime(troupe)")
        for held in node.runtimes
        if held.runtime == "troupe"
    }


def test_each_actor_runs_on_one_node_and_moves_only_when_that_node_goes_away(hosts, eventually):
    one = hosts["one"][1]

    def spread_over(*names):
        def spread():
            found = homes(one)
            return found if {*found} == {*ACTORS} and {node for node, _ in found.values()} == {*names} else None

        return eventually(spread, f"a home for each actor on {names}")

    first = spread_over("one", "two", "three")
    actor, (node, handle) = next(iter(first.items()))
    assert ask(handle, b"who") == f"{actor} on {node}, run 1"
    assert not ask(handle, b"crash")
    again = f"{actor} on {node}, run 2"
    eventually(lambda: actor in (now := homes(one)) and ask(now[actor][1], b"who") == again, "the restart of the actor")

    hosts["three"][0].kill()
    second = spread_over("one", "two")
    hosts["two"][1].call("drain")
    assert one.wait(1, PATIENCE, requirement="runtime(troupe-host, role=drained)") == 1
    third = spread_over("one")
    for before, after, gone in ((first, second, "three"), (second, third, "two")):
        moved = {actor for actor in ACTORS if before[actor][0] != after[actor][0]}
        assert moved == {actor for actor in ACTORS if before[actor][0] == gone}
