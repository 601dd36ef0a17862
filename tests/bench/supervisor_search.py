"""Times a supervisor's search for the last of 8 workers, with each placement rule and without one. Prints JSON.

    python tests/bench/supervisor_search.py [--nodes 1000] [--racks 200] [--released PYTHON]

One real agent runs in this process, and its view is filled with simulated nodes. The figures are medians of the CPU
time of agent and supervisor together. They include reading the racks of the other workers. PYTHON is the interpreter of
an earlier release, whose search without a rule then takes turns with the others.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections import Counter
from functools import partial

import attrs
from large_cluster import SETTINGS, touch
from shoal.agent import AgentThread, Config
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch
from shoal.capabilities import NodeCapabilities
from shoal.placement import View

COUNT, ROUNDS, ZONES = 8, 40, 3
RULES = {
    "no rule": {},
    "spread": {"spread": {"label": "rack"}},
    "spread, all domains in use": {"spread": {"label": "zone"}},
    "anti-affinity": {"anti_affinity": {"label": "rack"}},
    "prefer": {"prefer": [{"requirement": "zone=z1"}]},
    "all three": {"spread": {"label": "zone"}, "anti_affinity": {"label": "rack"}, "prefer": [{"requirement": "ssd"}]},
}


def fill(agent, nodes, racks):
    roster = agent._agent.parts.roster
    (own,) = roster.view
    copies = []
    for n in range(1, nodes):
        labels = {**agent.show().labels, "rack": f"r{n % racks}", "zone": f"z{n % racks % ZONES}", "ssd": n % 2 == 0}
        capabilities = NodeCapabilities(labels)
        copies.append(attrs.evolve(own, node_id=f"{n:032x}", name=f"node{n}", addr="", capabilities=capabilities))
    agent._access.in_loop(setattr, roster, "_view", View.of([own, *copies], own.node_id))


def search_ms(agent, rules):
    finder = CapacityFinder(agent, {"cpus": 1, "options": rules})
    search = CapacitySearch(2 * COUNT)
    agent._access.in_loop(touch, agent._agent.parts.roster)  # so that no answer is cached
    began = time.process_time()
    if rules:
        sites = finder.topology_reader.refresh_cache({f"{n:032x}" for n in range(1, COUNT)}).values()
        search = search._replace(
            taken_domains=frozenset(site.anti_affinity_domain for site in sites if site.anti_affinity_domain),
            workers_per_domain=tuple(Counter(site.spread_domain for site in sites if site.spread_domain).items()),
        )
    free = finder.find_free_nodes(search)
    assert free.names_by_id, free.no_capacity_reason
    return 1000 * (time.process_time() - began)


def ask(process):
    print(file=process.stdin, flush=True)
    return float(process.stdout.readline())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--racks", type=int, default=200)
    parser.add_argument("--released", metavar="PYTHON")
    parser.add_argument("--answer", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    with AgentThread(Config.of(SETTINGS)) as agent, contextlib.ExitStack() as stack:
        fill(agent, options.nodes, options.racks)
        if options.answer:
            for _ in sys.stdin:
                print(search_ms(agent, {}), flush=True)
            return
        measures = {name: partial(search_ms, agent, rules) for name, rules in RULES.items()}
        if options.released:
            line = [options.released, *sys.argv, "--answer"]
            process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            measures["no rule, released"] = partial(ask, stack.enter_context(process))
        rounds = [{name: measure() for name, measure in measures.items()} for _ in range(ROUNDS)]
    medians = {name: statistics.median(each[name] for each in rounds) for name in measures}
    shown = {name: {"ms": round(ms, 1), "ratio": round(ms / medians["no rule"], 2)} for name, ms in medians.items()}
    print(json.dumps(shown, indent=2))


if __name__ == "__main__":
    main()
