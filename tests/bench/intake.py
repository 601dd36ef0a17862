"""Measures the CPU that one real agent needs to follow the claims and workers of a large cluster. Prints a table.

    sudo .venv/bin/python tests/bench/intake.py --members 10000

The other members are those of `joining.py`, and 500 of them keep replacing their actors. The agent gets their changes
in batches, as a leaf of each tree, and no client reads them. Exits with 1 if the agent's table is wrong in the end.
"""

import argparse
import contextlib
import itertools
import sys
import tempfile
import time
from pathlib import Path

import joining
import trio
from shoal.agent import Client
from shoal.agent.errors import TryAgain
from shoal.gossip import SectionKind
from shoal.gossip.dissemination.deltas import make_delta
from shoal.gossip.values.member import Section
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import DeltaBatch, SectionItem, SenderStatus

sys.path.insert(0, str(Path(__file__).parents[1] / "sim" / "checks"))
from sim_freshness import claims_of_a_busy_node, workers_of_a_node

OWNERS, ACTORS = 500, 8
KINDS = (SectionKind.CLAIMS, SectionKind.RUNTIMES)


class BusyCrowd(joining.Crowd):
    def __init__(self, template, count, owners=OWNERS):
        super().__init__(template, count)
        self.owners = self.members[:owners]
        for owner, kind in itertools.product(self.owners, KINDS):
            self.change(owner, kind)

    def payload(self, owner, kind, version):
        if kind == SectionKind.CLAIMS:
            return claims_of_a_busy_node(version, self.chance)
        return workers_of_a_node(owner.node_id, version, ACTORS)

    def change(self, owner, kind):
        base = owner.sections.get(kind)
        version = base.version + 1 if base else 1
        payload = self.payload(owner, kind, version)
        section = Section(1, version, items.section_digest(payload), payload)
        self.node._parts.sections.merge_section(
            SectionItem(owner.node_id, kind, section), time.monotonic(), relay=False
        )
        return make_delta(owner.node_id, kind, base, section)

    def send_changes(self, count):
        deltas = [self.change(owner, self.chance.choice(KINDS)) for owner in self.chance.sample(self.owners, count)]
        while fitting := len(wire.prefix_that_fits(map(items.pack_delta, deltas), items.MAX_BATCH_BYTES)):
            relay = self.chance.choice(self.members)
            batch = DeltaBatch(self.chance.getrandbits(32), relay.node_id, tuple(deltas[:fitting]))
            self.send_from(
                relay, wire.pack_message(wire.GOSSIP, SenderStatus(*relay.status[:3]), [items.pack_batch(batch)])
            )
            del deltas[:fitting]

    async def percent_of_a_core(self, pid, rate, seconds):
        began, cpu, tick = trio.current_time(), joining.cpu_seconds(pid), self.settings.gossip_tick
        for number in range(1, round(seconds / tick) + 1):
            self.send_changes(round(rate * tick))
            await trio.sleep_until(began + number * tick)
        return 100 * (joining.cpu_seconds(pid) - cpu) / seconds


def join(path):
    with Client(str(path), timeout=joining.JOIN_LIMIT_SECONDS) as client, contextlib.suppress(TryAgain):
        client.call("join", {"addresses": ["{}:{}".format(*joining.SEED)]})


async def bench(options):
    _, template = await joining.measure(None, 0, options.python)
    crowd = BusyCrowd(template, options.members)
    with tempfile.TemporaryDirectory() as name, joining.start_agent(options.python, Path(name)) as agent:
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(crowd.serve)
                await joining.at_rest(agent.pid, Path(name, "socket").exists)
                await trio.to_thread.run_sync(join, Path(name, "socket"))
                await joining.at_rest(agent.pid, lambda: crowd.agent_hash == crowd.table.hash)
                floor = await joining.idle_percent(agent.pid, options.seconds)
                print(f"| changes a second | % of a core | ratio to idle |\n| --- | --- | --- |\n| 0 | {floor:.1f} | |")
                for rate in options.rates:
                    percent = await crowd.percent_of_a_core(agent.pid, rate, options.seconds)
                    print(f"| {rate} | {percent:.1f} | {percent / floor:.1f} |", flush=True)
                await trio.sleep(3 * crowd.settings.probe_interval)  # the agent's pings bring its table's hash
                nursery.cancel_scope.cancel()
        finally:
            agent.kill()
    return int(crowd.agent_hash != crowd.table.hash)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=10_000)
    parser.add_argument("--rates", type=int, nargs="+", default=[20, 100])
    parser.add_argument("--seconds", type=float, default=30)
    sys.exit(joining.run_in_namespaces(bench, parser))
