"""The calls that `beside_release.py` times inside a process of each release. Not a script to run by hand.

Takes the socket of an agent, and prints the names of the calls as JSON. Then reads a name from each line of input, and
prints the median seconds of that call in one turn.
"""

import itertools
import json
import random
import statistics
import sys
import time
from functools import partial

import attrs
from shoal.agent import AgentThread, Client, Config
from shoal.capabilities import parse_requirement
from shoal.capabilities.survey import detect
from shoal.placement import (
    Demand,
    Situation,
    Task,
    View,
    facts_of,
    filter_candidates,
    find_suitable_nodes,
    place,
    rank_candidates,
    select_best_node,
)

from placement import NOW, cluster

WANTED = "gpu_nvidia, gpu_vram_mb>=8000"
LISTED_NODES = 100
INDEXED_NODES = 1000
# A turn repeats a short call for this long, because the first call after a pause finds the CPU's caches cold.
TURN_SECONDS = 0.005


def queries(way, shoal):
    calls = {
        f"{way}: find": partial(shoal.find_suitable_nodes, WANTED),
        f"{way}: place a demand": partial(shoal.place, gpus=1),
        f"{way}: place a text": partial(shoal.place, "run llama3:8b"),
    }
    assert all(call() for call in calls.values())
    return calls


def rules_on_lists():
    records = cluster(random.Random(1), LISTED_NODES)
    facts = [facts_of(record, "") for record in records]
    task = Task(requirement=parse_requirement(WANTED), min_free_ram_mb=2048)
    return {
        "library: filter": partial(filter_candidates, facts, task),
        "library: rank": partial(rank_candidates, facts, task),
        "library: select": partial(select_best_node, facts, task),
        "library: select by a text": partial(select_best_node, facts, "run llama3:8b"),
        "library: select of records": lambda: select_best_node(records, Situation(task, now=NOW)),
    }


def queries_after_changes():
    records = cluster(random.Random(1), INDEXED_NODES)
    view = View.of(records)
    in_turn = itertools.cycle(records)
    wanted = parse_requirement(WANTED)
    task = Task(demand=Demand(gpu_milli=1000))

    def changed_view():
        nonlocal view
        view = view.replace(attrs.evolve(next(in_turn)))
        return view

    return {
        "view: change and find": lambda: find_suitable_nodes(changed_view(), wanted, 1, now=NOW),
        "view: change and place": lambda: place(changed_view(), task, now=NOW),
        "view: change and place a text": lambda: place(changed_view(), "run llama3:8b", now=NOW),
    }


def turn(call):
    seconds = []
    ends = time.perf_counter() + TURN_SECONDS
    while not seconds or time.perf_counter() < ends:
        began = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds)


def main(socket_path):
    with Client(socket_path) as client, client.replica() as replica:
        gossip = {"bind": "127.0.0.1:0", "seeds": [client.status()["addr"]]}
        config = Config.of({"gossip": gossip, "api": "none", "detect": {"enabled": False}, "log": {"level": "error"}})
        with AgentThread(config) as embedded:
            embedded.wait(2, requirement=WANTED, timeout=60)
            calls = {
                **queries("socket", client),
                **queries("replica", replica),
                **queries("embedded", embedded),
                **rules_on_lists(),
                **queries_after_changes(),
                "detection": detect,
            }
            print(json.dumps(list(calls)), flush=True)
            for line in sys.stdin:
                print(turn(calls[line.strip()]), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
