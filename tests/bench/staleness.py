"""Simulates how old loads and claims are in a large cluster, and what that does to requests. Prints a table.

    staleness.py loads 100 1000
    staleness.py claims 100 1000 --busy 0.5 0.9

`loads` runs the gossip simulator. Every node's load changes each second. At the end, each node's view is read.

`claims` runs the agent's search for room against the real ledgers of nodes with 8 GPUs. Tasks of 4 GPUs arrive at
random, last 30 minutes on average, and ask for the share `--busy` of all GPUs. None waits in line. Each comes from
another caller, who knows only what gossip has brought: a node publishes its claims as beside an old release, and
its load is renewed as often as `loads` finds. The row "current" has a view without any delay. A refusal is wrong if
some node had room.
"""

import argparse
import functools
import heapq
import itertools
import math
import random
import statistics
import time
from types import SimpleNamespace

import attrs
import trio
from packing import Owner, Row
from shoal.agent.callers import caller as callers
from shoal.agent.daemon.section_publisher import _MIN_ACTIVE_SENDER_SECONDS
from shoal.agent.node.claims.usage_section import publish_interval_seconds
from shoal.agent.reserving.node_client import NodeClient
from shoal.agent.reserving.request import ReserveRequest
from shoal.agent.reserving.search import ClaimSearch
from shoal.gossip import Settings, Vitals
from shoal.gossip.simulator.cluster import Cluster
from shoal.placement import Demand, Options, Pick, Task, View
from shoal.placement.nodes.node_record import STALE_AFTER_SECONDS
from shoal.placement.placing import NO_STATE
from trio.testing import MockClock

LOAD_SECONDS = 200
# Nodes whose load one node hears anew in a second. `loads` prints this figure, which barely depends on the size.
LOADS_A_SECOND = 4.0
REQUESTS = 1500
GPUS, TASK_GPUS, TASK_SECONDS = 8, 4, 1800
TASK = Row(0, Task(demand=Demand(gpu_milli=1000 * TASK_GPUS)))
USER = callers.Caller(0, frozenset(), callers.Level.WRITE)


def loads(nodes):
    cluster, chance = Cluster.established(nodes, Settings(), seed=1), random.Random(1)
    cluster.recorded_kinds = frozenset()
    for _ in range(LOAD_SECONDS):
        for machine in cluster.machines:
            vitals = Vitals(load1_centi=chance.randrange(6400))
            cluster.execute(machine, machine.node.set_vitals(vitals, machine.clock.local_time(cluster.now)))
        cluster.run(1)
    ages = [
        math.inf if member.vitals_at is None else machine.clock.local_time(cluster.now) - member.vitals_at
        for machine in cluster.machines[:100]
        for member in machine.node.members()
    ]
    median = statistics.median(ages)
    yield {
        "median age, s": median,
        "fresh, %": 100 * statistics.fmean(age <= STALE_AFTER_SECONDS for age in ages),
        "renewed a second": nodes * math.log(2) / median,
    }


class Caller:
    """Stands for the caller's agent and its calls to others. Every answer of a node brings that node's claims."""

    def __init__(self, site):
        self.site, self.view, self.node_id = site, site.view, f"caller-{next(site.order)}"
        self.histories = SimpleNamespace(state=lambda _now, _unix: NO_STATE)
        self.asked = self.refreshed = 0
        self.granted = None

    def now(self):
        return 0.0 if self.site.is_current else self.site.now  # at 0, every load is fresh

    unix_time = now

    async def run(self, call, arguments, _caller):
        node = arguments["node"]
        self.asked += call == "claim"
        self.refreshed += call == "ticket"
        if call == "claim" and (claim := self.site.owners[node].claim(TASK)):
            self.granted = node, claim
            return {"granted": True}
        self.view = self.site.with_claims(self.view, node)
        return {"reason": "no room"}


class Site:
    """The nodes, the view that gossip gives every caller, and the events in virtual time."""

    def __init__(self, nodes, busy, *, is_current):
        self.chance, self.now, self.is_current = random.Random(1), 0.0, is_current
        machine = {"gpu": GPUS, "model": "a100", "cpu_milli": 96_000, "memory_mib": 500_000}
        self.owners = {f"{number:032x}": Owner(machine | {"sn": f"{number:032x}"}) for number in range(nodes)}
        self.ids, self.pause = list(self.owners), 0.0 if is_current else publish_interval_seconds(nodes - 1)
        self.view = View.of(owner.record() for owner in self.owners.values())
        self.events, self.order = [], itertools.count()
        self.sent_at = {node: -self.chance.uniform(0, self.pause) for node in self.ids}
        self.unsent, self.running, self.slots = set(), 0, nodes * GPUS // TASK_GPUS
        for node in self.ids * (GPUS // TASK_GPUS):
            if self.chance.random() < busy:
                self.begin(node, self.owners[node].claim(TASK))
                self.view = self.with_claims(self.view, node)
        self.after(math.inf if is_current else 0, self.renew_load)
        self.after(math.inf if is_current else 0, self.count_senders)

    def after(self, seconds, act, *arguments):
        heapq.heappush(self.events, (self.now + seconds, next(self.order), act, arguments))

    def run(self, seconds):
        end = self.now + seconds
        while self.events[0][0] <= end:
            self.now, _, act, arguments = heapq.heappop(self.events)
            act(*arguments)
        self.now = end

    def with_claims(self, view, node):
        return view.replace(attrs.evolve(self.owners[node].record(), vitals_at=view.get(node).vitals_at))

    def renew_load(self):
        self.view = self.view.replace(attrs.evolve(self.view.get(self.chance.choice(self.ids)), vitals_at=self.now))
        self.after(1 / LOADS_A_SECOND, self.renew_load)

    def count_senders(self):
        """Sets the pause as an agent does: by the nodes that have published within two pauses."""
        since = self.now - _MIN_ACTIVE_SENDER_SECONDS - 2 * self.pause
        self.pause = publish_interval_seconds(sum(at > since for at in self.sent_at.values()))
        self.after(10, self.count_senders)

    def begin(self, node, claim):
        self.running += 1
        self.after(self.chance.expovariate(1 / TASK_SECONDS), self.end, node, claim)
        self.changed(node)

    def end(self, node, claim):
        self.running -= 1
        owner = self.owners[node]
        owner.ledger.release(claim.claim_id)
        owner.accounting.update(owner.ledger, owner.measured)
        self.changed(node)

    def changed(self, node):
        if node not in self.unsent:
            self.unsent.add(node)
            self.after(max(0.0, self.sent_at[node] + self.pause - self.now), self.publish, node)

    def publish(self, node):
        self.unsent.remove(node)
        self.sent_at[node] = self.now
        self.view = self.with_claims(self.view, node)


async def requests(nodes, busy, *, is_current):
    site, rows = Site(nodes, busy, is_current=is_current), []
    warm_until = 0 if is_current else max(site.pause, TASK_SECONDS)
    while len(rows) < REQUESTS:
        site.run(site.chance.expovariate(busy * site.slots / TASK_SECONDS))
        caller, options = Caller(site), Options(pick=Pick.PACK, seed=site.chance.getrandbits(53))
        request = ReserveRequest(claim_id="task", caller=USER, task=TASK.task, options=options, terms={})
        began = time.process_time()
        await ClaimSearch(NodeClient(caller, caller.run, None), request).run()
        spent, is_wrong = time.process_time() - began, caller.granted is None and site.running < site.slots
        if caller.granted is not None:
            site.begin(*caller.granted)
        if site.now >= warm_until:
            rows.append((caller.asked, caller.refreshed, spent, is_wrong, caller.granted is not None))
    asked, refreshed, spent, wrong, granted = map(sum, zip(*rows, strict=True))
    return {
        "busy": busy,
        "view": "current" if is_current else "by gossip",
        "pause of claims, s": site.pause,
        "asks a grant": asked / granted,
        "nodes read a request": refreshed / REQUESTS,
        "CPU ms a request": 1000 * spent / REQUESTS,
        "wrong refusals, %": 100 * wrong / REQUESTS,
    }


def claims(nodes, shares):
    for busy, is_current in itertools.product(shares, (False, True)):
        yield trio.run(
            functools.partial(requests, nodes, busy, is_current=is_current), clock=MockClock(autojump_threshold=0.05)
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("loads", "claims"))
    parser.add_argument("nodes", type=int, nargs="+")
    parser.add_argument("--busy", type=float, nargs="+", default=[0.5, 0.9])
    given, has_head = parser.parse_args(), False
    for nodes in given.nodes:
        for row in loads(nodes) if given.what == "loads" else claims(nodes, given.busy):
            if not has_head:
                has_head = True
                print(f"| nodes | {' | '.join(row)} |\n|{' --- |' * (len(row) + 1)}")
            cells = (value if isinstance(value, str) else f"{value:.2f}" for value in row.values())
            print(f"| {nodes} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
