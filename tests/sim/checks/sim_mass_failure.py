"""Faults that hit many nodes at once, for the tests of P14 and P18 and for `tests/bench/mass_failure.py`.

Each scene takes a cluster from `at_rest`, and returns its `Figures`.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from random import Random
from types import ModuleType
from typing import NamedTuple

from shoal.gossip import ChangeKind, SectionKind, Settings
from shoal.gossip.simulator import shared_tables
from shoal.gossip.simulator.cluster import Cluster, Network
from shoal.gossip.values import effects

sys.path.append(str(Path(__file__).parents[2] / "system"))
from releases import unpacked

RELEASE = "15f608c0"  # 0.5.0, the last one without the roll call
# Those of an agent with GPUs, a key and a worker. Each makes its row longer.
KINDS = (SectionKind.RECORD, SectionKind.SCHEDULE, SectionKind.KEYS, SectionKind.CLAIMS, SectionKind.OWNERSHIP)
LIMIT_SECONDS = 120.0


class Figures(NamedTuple):
    seconds: float
    """Until every node shows what is true; `LIMIT_SECONDS` if that never happened."""
    false_verdicts: int
    """Verdicts on nodes that the observer could reach, summed over all observers."""
    peak_bytes: int
    """The most that one node sent by UDP within a second."""


def released_tables(release=RELEASE):
    """Returns the module `shared_tables` of a release, whose nodes can run in today's simulator."""
    # An empty package, so that its effects can be replaced before another module imports them.
    package = ModuleType(f"released_{release}")
    sys.modules[package.__name__] = package
    package.__path__ = [str(unpacked(release) / "shoal" / "gossip")]
    its_effects = importlib.import_module(f"{package.__name__}.values.effects")
    for name, value in vars(effects).items():
        if isinstance(value, type) and value is not effects.Purpose:  # the simulator knows an effect by its class
            setattr(its_effects, name, value)
    return importlib.import_module(f"{package.__name__}.simulator.shared_tables")


def at_rest(count, seed, *, releases=(shared_tables,)):
    """Returns a cluster in which all know all. The machines take turns in running the code of `releases`."""
    cluster = Cluster(count, Settings.lan(), seed=seed)
    cluster.seeds, cluster.recorded_kinds = [], frozenset({ChangeKind.FAILED})
    rows = [(machine.identity, machine.address, dict.fromkeys(KINDS, b"x")) for machine in cluster.machines]
    for turn, tables in enumerate(releases):
        base = tables.BaseTable(rows)
        for machine in cluster.machines[turn :: len(releases)]:
            rng = Random(cluster.rng.getrandbits(64))
            machine.node = tables.SharedTableNode(
                machine.identity, cluster.settings, rng, base, advertise=machine.address
            )
            cluster.execute(machine, machine.node.start(machine.clock.local_time(0.0)))
    cluster.run(12.0)
    return cluster


def all_show(cluster, alive):
    return all(machine.node.alive == alive and not machine.node.suspected for machine in cluster.running_machines())


def follow(cluster, is_over, is_false=lambda _observer, _subject: True):
    began, peak = cluster.now, 0
    cluster.observed_changes.clear()
    while not is_over() and cluster.now < began + LIMIT_SECONDS:
        before = [machine.bytes_out for machine in cluster.machines]
        cluster.run_until(is_over, 1.0)
        peak = max(peak, *(machine.bytes_out - sent for machine, sent in zip(cluster.machines, before, strict=True)))
    false = sum(is_false(each.observer, cluster.index_of(each.subject)) for each in cluster.observed_changes)
    return Figures(round(cluster.now - began, 1), false, peak)


def cut_in_halves(cluster):
    """Splits the network. Returns a function that tells if two machines are in the same half."""
    count = len(cluster.machines)
    cluster.partition(range(count // 2), range(count // 2, count))
    return lambda one, other: (one < count // 2) == (other < count // 2)


def power_off(cluster, share=0.5):
    """A share of the machines loses power."""
    count = len(cluster.machines)
    victims = set(cluster.rng.sample(range(count), round(share * count)))
    for victim in victims:
        cluster.power_off(victim)
    return follow(cluster, lambda: all_show(cluster, count - len(victims)), lambda _, subject: subject not in victims)


def split(cluster):
    """The network splits in halves."""
    return follow(cluster, lambda: all_show(cluster, len(cluster.machines) // 2), cut_in_halves(cluster))


def heal(cluster, seconds=40.0):
    """A split ends after some seconds. The figures count from then."""
    in_one_half = cut_in_halves(cluster)
    cluster.run(seconds)
    cluster.heal()
    return follow(cluster, lambda: all_show(cluster, len(cluster.machines)), in_one_half)


def short_split(cluster, seconds=6.0):
    """A split that should end before any verdict."""
    cut_in_halves(cluster)
    cluster.call_later(seconds, cluster.heal)
    end = cluster.now + seconds
    return follow(cluster, lambda: cluster.now > end and all_show(cluster, len(cluster.machines)))


def stalls(cluster, seconds=30.0):
    """A quarter of the nodes keep stopping for up to 10 s. Verdicts on the others are false."""
    end, stalled = cluster.now + seconds, len(cluster.machines) // 4
    for index in range(stalled):
        cluster.stall(index, 10.0, working=10.0, until=end)
    return follow(cluster, lambda: cluster.now >= end, lambda _, subject: subject >= stalled)


def loss(cluster, seconds=30.0):
    """A quarter of the datagrams are lost. No ping goes over TCP, which the simulator never loses."""
    end = cluster.now + seconds
    cluster.network = Network(loss=0.25)
    for machine in cluster.machines:
        machine.node._core.settings = Settings.lan(tcp_fallback=False)
    return follow(cluster, lambda: cluster.now >= end)
