"""Compares the time of queries over the local socket with queries to a replica in the caller's memory. Prints JSON.

Run: `python tests/bench/replica.py [nodes] [queries]`.
"""

import json
import multiprocessing
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import socket_queries
from shoal.capabilities import parse_requirement

import placement

REQUIREMENT = "gpu_nvidia, gpu_vram_mb>=8000"
PARSED = parse_requirement(REQUIREMENT)
QUESTIONS = {
    "find_best_1": lambda shoal: shoal.find(REQUIREMENT, 1),
    "find_best_10": lambda shoal: shoal.find(REQUIREMENT, 10),
    "find_all": lambda shoal: shoal.find(REQUIREMENT),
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


def serve(path, nodes):
    import trio
    from shoal.agent.api.calls.table import api_for
    from shoal.agent.api.socket.listener import open_listener
    from shoal.agent.api.socket.server import Server
    from shoal.agent.cluster.subscriptions import Watchers
    from shoal.placement import View

    view = View.of(placement.cluster(random.Random(1), nodes), here=f"{0:032x}")
    trio.run(Server(api_for(socket_queries.Backend(view, Watchers())), open_listener(path, "")).run)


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
            # A view keeps its answers, and each change of the cluster makes a new view.
            forget = near._held().view.derived.clear
            found["replica_new_view_us"] = {
                name: microseconds(lambda ask=ask: ask(near), queries, forget) for name, ask in QUESTIONS.items()
            }
        server.terminate()
        server.join()
    print(json.dumps(found))


if __name__ == "__main__":
    main()
