"""Compares the time of queries over the local socket with queries to a replica and an embedded agent. Prints JSON.

Run: `python tests/bench/replica.py [nodes] [queries]`.
"""

import functools
import json
import multiprocessing
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import attrs
import socket_queries
import trio
from shoal.capabilities import parse_requirement

import placement

REQUIREMENT = "gpu_nvidia, gpu_vram_mb>=8000"
PARSED = parse_requirement(REQUIREMENT)
QUESTIONS = {
    "find_best_1": lambda shoal: shoal.find(REQUIREMENT, 1),
    "find_best_10": lambda shoal: shoal.find(REQUIREMENT, 10),
    "find_all": lambda shoal: shoal.find(REQUIREMENT),
    # A node computes a field when it is read, so these three include the reading.
    "find_all_read_addr": lambda shoal: [node.addr for node in shoal.find(REQUIREMENT)],
    "find_all_read_4": lambda shoal: [
        (node.name, node.addr, node.age_s, node.get("gpu_vram_mb")) for node in shoal.find(REQUIREMENT)
    ],
    "find_all_read_22": lambda shoal: [node._asdict() for node in shoal.find(REQUIREMENT)],
    "find_parsed": lambda shoal: shoal.find(PARSED, 1),
    "place": lambda shoal: shoal.place({"requirement": REQUIREMENT, "min_free_ram_mb": 2048}),
}


def microseconds(ask, queries, prepare=lambda: None):
    """Returns the median in wall-clock time, which includes the agent's work for a query over the socket."""
    times = []
    for _ in range(queries):
        prepare()
        begun = time.perf_counter()
        ask()
        times.append((time.perf_counter() - begun) * 1e6)
    return round(statistics.median(times), 1)


def change(replica, chance, count, *, labels=False):
    """Gives the replica a new view, in which `count` nodes have new vitals, and perhaps new labels."""
    copy = replica._state._copy
    view = attrs.evolve(copy.view)
    for record in chance.sample(view.records, count):
        capabilities = attrs.evolve(record.capabilities) if labels else record.capabilities
        view = view.replace(attrs.evolve(record, vitals=placement.vitals(chance), capabilities=capabilities))
    replica._state._copy = attrs.evolve(copy, view=view)


def after_changes(replica, queries):
    """Measures the first query of a view, which has no kept answers."""
    changed = functools.partial(change, replica, random.Random(1))
    nodes = len(replica._snapshot().view)
    cases = {
        "replica_no_kept_answer_us": (queries, lambda: changed(0)),
        "replica_new_vitals_of_one_us": (queries, lambda: changed(1)),
        "replica_new_vitals_of_all_us": (1 + queries // 20, lambda: changed(nodes)),
        "replica_new_labels_of_one_us": (1 + queries // 4, lambda: changed(1, labels=True)),
    }
    return {
        case: {name: microseconds(functools.partial(ask, replica), *how) for name, ask in QUESTIONS.items()}
        for case, how in cases.items()
    }


def serve(path, nodes):
    from shoal.agent.api.calls.table import api_for
    from shoal.agent.api.socket.listener import open_listener
    from shoal.agent.api.socket.server import Server
    from shoal.agent.cluster.subscriptions import Subscriptions
    from shoal.placement import View

    view = View.of(placement.cluster(random.Random(1), nodes), here=f"{0:032x}")
    trio.run(Server(api_for(socket_queries.Backend(view, Subscriptions())), open_listener(path, "")).run)


async def embedded(nodes, queries):
    """Measures an agent in this process, with the same nodes in its view."""
    from shoal.agent import Config, open_agent

    config = Config.of({"gossip": {"bind": "127.0.0.1:0"}, "api": "none", "detect": {"enabled": False}})
    async with open_agent(config) as agent:
        roster = agent._agent.parts.roster
        for record in placement.cluster(random.Random(1), nodes):
            roster._view = roster.view.replace(record)
        return {name: microseconds(functools.partial(ask, agent), queries) for name, ask in QUESTIONS.items()}


def main():
    from shoal.agent import Client

    nodes, queries = [*map(int, sys.argv[1:]), *(100, 2000)[len(sys.argv) - 1 :]]
    found = {"nodes": nodes, "queries": queries}
    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory) / "api.sock")
        server = multiprocessing.get_context("spawn").Process(target=serve, args=(path, nodes), daemon=True)
        server.start()
        while not Path(path).exists():
            time.sleep(0.01)
        with Client(path) as asked, asked.replica() as near:
            for way, shoal in (("socket_us", asked), ("replica_us", near)):
                found[way] = {
                    name: microseconds(lambda ask=ask, shoal=shoal: ask(shoal), queries)
                    for name, ask in QUESTIONS.items()
                }
            found["matching"] = near.find(REQUIREMENT).matching
            found |= after_changes(near, queries)
        server.terminate()
        server.join()
    found["embedded_us"] = trio.run(embedded, nodes, queries)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
