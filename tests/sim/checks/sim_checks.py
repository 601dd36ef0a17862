"""Checks the properties of the gossip protocol, which docs/internals/protocol.md numbers P1 to P20.

Each check runs a scenario on a simulated cluster, and raises `Broken` if the property does not hold. The property tests
run the checks on the real gossip code. The mutation tests run them on code with a deliberate bug.

In most checks, `seed` seeds all randomness, `count` is the number of nodes, and `within` is a deadline in simulated
seconds. A *section* is a separately versioned piece of data that a node gossips. This module also has the helper
functions that the other gossip checks share.
"""

from __future__ import annotations

import math

import pytest
from shoal.gossip import ChangeKind, Rank, SectionKind, Settings, State
from shoal.gossip.simulator.cluster import Cluster, Network
from shoal.gossip.values.precedence import precedence_key
from sim_mischief import Mischief


class Broken(AssertionError):
    """Raised when a simulation violates a property that the gossip protocol guarantees."""


def demand(holds, prop, *why):
    """Raises `Broken` if the condition is false, with a message that names the property and lists the details."""
    if not holds:
        raise Broken(f"{prop}: " + " ".join(map(str, why)))


def seeds(usual, *, big):
    """Returns the seeds 0 to `big` - 1 as pytest parameters. Seeds from `usual` on run only with `pytest -m big`."""
    return [seed if seed < usual else pytest.param(seed, marks=pytest.mark.big) for seed in range(big)]


def rest(count, seed, *, settings=None, network=None, record=b""):
    """Returns a simulated cluster of `count` nodes that already know each other and have no updates to send.

    `record` is the payload that each node has published as its description.
    """
    return Cluster.established(count, settings or Settings.lan(), seed=seed, network=network, record=record)


def table_of(machine):
    """Returns what must become equal in all member tables: everything but suspicions, accusers and vitals."""
    return {
        entry.node_id: (
            entry.status.generation,
            entry.status.incarnation,
            entry.status.rank is Rank.LEFT,
            entry.state in {State.ALIVE, State.SUSPECT} or entry.state,
            tuple(
                sorted(
                    (int(kind), held.version, held.digest.hex())
                    for kind, held in entry.sections.items()
                    if held.generation == entry.status.generation
                )
            ),
        )
        for entry in machine.node._core.table
    }


def equal_tables(cluster):
    """Returns True if the member tables of all running nodes agree, apart from suspicions and load measurements."""
    tables = [table_of(machine) for machine in cluster.running_machines()]
    return all(table == tables[0] for table in tables)


def differences(cluster):
    """Returns up to four entries in which a node's member table differs from that of the first running node.

    Each item is (the node's index, the member's index, the first node's entry, the differing entry).
    """
    machines = cluster.running_machines()
    first = table_of(machines[0])
    return [
        (machine.index, cluster.index_of(node_id), first.get(node_id), table.get(node_id))
        for machine in machines[1:]
        for table in [table_of(machine)]
        for node_id in {*first, *table}
        if first.get(node_id) != table.get(node_id)
    ][:4]


def false_deaths(cluster, dead=()):
    """Returns the events in which one healthy node declared another healthy node dead.

    `dead` holds the indexes of the nodes that are not healthy.
    """
    deaths = cluster.changes_of_kind(ChangeKind.FAILED)
    return [h for h in deaths if cluster.index_of(h.subject) not in dead and h.observer not in dead]


class ClaimRules:
    """Checks the member tables of a running cluster periodically, at intervals of `every` simulated seconds.

    The version of a member's status must never decrease in a table. Only the member itself may raise that version.
    These rules are protocol property P7.
    """

    def __init__(self, cluster, *, every=0.5):
        self._cluster = cluster
        self._held = {}
        self._every = every
        self._look()

    def _look(self):
        cluster = self._cluster
        owners = {m.node.identity.node_id: m.node._core.me.status for m in cluster.machines}
        for machine in cluster.running_machines():
            for entry in machine.node._core.table:
                self._check(machine, entry, owners)
        ids = len({m.identity.node_id for m in cluster.machines} | set(cluster._index_of))
        for machine in cluster.running_machines():
            demand(len(machine.node._core.table) <= ids, "P10 rows <= distinct ids", machine.index)
        cluster.call_later(self._every, self._look)

    def _check(self, machine, entry, owners):
        key = (machine.index, machine.process_epoch, entry.node_id)
        claim, shown = entry.status, entry.state
        before = self._held.get(key)
        self._held[key] = (claim, shown)
        if before is not None and before != (claim, shown):
            demand(
                precedence_key(before[0]) <= precedence_key(claim), "P7 claims in a table never decrease", before, claim
            )
            revived = before[1] in {State.DEAD, State.LEFT} and shown in {State.ALIVE, State.SUSPECT}
            raised = precedence_key(before[0])[:3] < precedence_key(claim)[:3]
            demand(raised or not revived, "P7 dead nodes stay dead", before, claim, shown)
        owner = owners.get(entry.node_id)
        if owner is not None and claim.rank is not Rank.LEFT:
            mine = (owner.generation, owner.incarnation)
            demand((claim.generation, claim.incarnation) <= mine, "P7 only the owner raises a version", claim, owner)


def crash_is_noticed(seed, *, count=16, victims=1, within=25.0, settings=None, network=None):
    """All survivors declare the crashed nodes dead in time, and no other node."""
    cluster = rest(count, seed, settings=settings, network=network)
    ClaimRules(cluster, every=0.5 if count <= 64 else 8.0)
    cluster.run(4.0)
    dead = cluster.rng.sample(range(count), victims)
    for victim in dead:
        cluster.crash(victim)

    def known():
        return all(m.node.alive == count - victims and not m.node.suspected for m in cluster.running_machines())

    noticed = cluster.run_until(known, within)
    left = sorted(m.node.alive + m.node.suspected - (count - victims) for m in cluster.running_machines())
    demand(noticed, "P14 all dead nodes are declared dead", left)
    took = cluster.now - 4.0
    cluster.run(10.0)
    demand(not false_deaths(cluster, dead), "P5 no other node is declared dead", false_deaths(cluster, dead)[:3])
    return took


def loss_makes_no_node_dead(seed, *, count=32, loss=0.1, seconds=120.0, settings=None):
    """P5: packet loss alone makes no node dead."""
    cluster = rest(count, seed, settings=settings, network=Network(loss=loss))
    ClaimRules(cluster, every=2.0)
    cluster.run(seconds)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P5 packet loss makes no node dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    return cluster


def stalls_make_no_node_dead(seed, *, count=64, stalled=16, seconds=120.0, settings=None, noticed=True):
    """P8: healthy nodes never declare each other dead while others stall for up to 10 s.

    With `noticed`, the stalled nodes notice their own delay; otherwise only their packets are late.
    """
    cluster = rest(count, seed, settings=settings)
    for index in range(stalled):
        if noticed:
            cluster.stall(index, 10.0, working=1.0, until=seconds)
        else:
            cluster.machines[index].max_read_delay = 10.0
    cluster.run(seconds + 15.0)
    wrong = false_deaths(cluster, range(stalled))
    demand(
        not wrong,
        "P8 healthy nodes never declare each other dead",
        [(h.observer, cluster.index_of(h.subject)) for h in wrong],
    )
    about_healthy = [
        h for h in cluster.changes_of_kind(ChangeKind.FAILED) if (cluster.index_of(h.subject) or 0) >= stalled
    ]
    demand(not about_healthy, "P8 no node declares a healthy node dead", about_healthy[:3])
    return cluster


def tables_become_equal(seed, *, count=12, seconds=90.0, settings=None):
    """P4 and P7: after random faults, all tables, sections and tombstones are equal within two sync intervals."""
    settings = settings or Settings.local()
    cluster = rest(count, seed, settings=settings, record=b"first")
    cluster.seeds = [0, 1]
    ClaimRules(cluster)
    mischief = Mischief(cluster, seed, until=seconds)
    mischief.begin()
    cluster.run_until(lambda: mischief.ended_at is not None, seconds + 10.0)

    def healed():
        return (
            all(m.frozen_until <= cluster.now for m in cluster.machines)
            and cluster.is_converged()
            and equal_tables(cluster)
        )

    equal = cluster.run_until(healed, 2 * settings.sync_interval)
    demand(equal, "P4 tables become equal", differences(cluster), mischief.done)
    return cluster.now - mischief.ended_at


def pauses_and_wrong_clocks_are_harmless(seed, *, count=32):
    """P9: clock steps, drift, suspend and SIGSTOP make no node dead. A paused node accuses nobody afterwards."""
    cluster = rest(count, seed)
    cluster.seeds = [0]
    years = 10 * 365 * 86400.0
    for index in range(count):
        cluster.set_clock_rate(index, 0.9 + 0.2 * (index % 2))
        cluster.set_wall_clock_error(index, years if index % 3 else -years)
    cluster.run(20.0)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P9 clock drift makes no node dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    cluster.crash(1)
    cluster.run(0.2)
    cluster.restart(1)  # its wall clock is ten years off
    cluster.run(20.0)
    demand(
        cluster.is_converged(),
        "P9 a node restarted with a wrong clock is alive",
        [m.node.alive for m in cluster.running_machines()],
    )
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P9 clock steps make no node dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    for away, stop in ((2, cluster.freeze), (3, cluster.suspend), (4, cluster.freeze), (5, cluster.suspend)):
        seconds = 3.0 if away < 4 else 30.0
        cluster.observed_changes.clear()
        stop(away, seconds)
        cluster.run(seconds + 25.0)
        returned = cluster.now - 25.0
        accused = [
            h
            for h in cluster.changes_of_kind(ChangeKind.SUSPECTED, ChangeKind.FAILED)
            if h.observer == away and h.at >= returned
        ]
        demand(not accused, "P9 a node accuses nobody after its pause", away, accused[:3])
        wrong = false_deaths(cluster, [away])
        demand(not wrong, "P9 a pause makes no other node dead", away, wrong[:3])
        demand(
            seconds > 3 or not cluster.changes_of_kind(ChangeKind.FAILED), "P9 a short pause makes no node dead", away
        )
        demand(
            cluster.is_converged(),
            "P9 the node is alive again within seconds",
            away,
            [m.node.alive for m in cluster.running_machines()],
        )


def spread_is_quick(seed, *, count=200, loss=0.0, news=8):
    """P3: returns the p99 of the ticks in which a row, with a small section, reaches all nodes."""
    cluster = rest(count, seed, network=Network(loss=loss))
    cluster.run(5.0)
    took = []
    for number in range(news):
        cluster.observed_changes.clear()
        index = cluster.rng.randrange(count)
        at = cluster.now
        cluster.publish(index, bytes([number]), SectionKind.SCHEDULE)
        cluster.run(6.0)
        seen = cluster.first_seen_times(ChangeKind.SECTION, index)
        demand(len(seen) == count, "P3 the news reached all nodes", len(seen))
        took += [moment - at for observer, moment in seen.items() if observer != index]
    ticks = sorted(took)[int(0.99 * len(took))] / cluster.settings.gossip_tick
    limit = math.ceil(math.log(count, cluster.settings.fanout + 1)) + 2 + (loss > 0)
    demand(ticks <= limit, "P3 p99 in ticks", ticks, "of", limit)
    return ticks


def leave_is_known(seed, *, count=128, loss=0.1):
    """P12: returns the p99 of the seconds until all know that a node left, at most 2. No node shows it as failed."""
    cluster = rest(count, seed, network=Network(loss=loss))
    cluster.run(5.0)
    at = cluster.now
    cluster.leave(7)
    cluster.run(30.0)
    seen = {who: when for who, when in cluster.first_seen_times(ChangeKind.LEFT, 7).items() if who != 7}
    demand(len(seen) == count - 1, "P12 all nodes know of the leave", len(seen))
    p99 = sorted(seen.values())[int(0.99 * len(seen))] - at
    demand(p99 <= 2.0, "P12 p99 of leaving", p99)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P12 a leave is not shown as a failure",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    return p99


def partition_heals(seed, *, count=32, seconds=600.0):
    """P13: after a long partition in halves, returns the seconds until the tables are equal again, at most 30.

    During the partition, no node declares a node of its own half dead.
    """
    cluster = rest(count, seed)
    ClaimRules(cluster, every=2.0)
    half = count // 2
    cluster.run(3.0)
    cluster.partition(range(half), range(half, count))
    cluster.run(seconds)

    def side(index):
        return index is not None and index < half

    within = [
        h for h in cluster.changes_of_kind(ChangeKind.FAILED) if side(h.observer) == side(cluster.index_of(h.subject))
    ]
    demand(not within, "P13 no node is declared dead in its own half", within[:3])
    across = {cluster.state_seen_by(one, other) for one in range(half) for other in range(half, count)}
    demand(across == {State.DEAD}, "P13 the other half is shown dead", across)
    cluster.heal()
    healed = cluster.run_until(lambda: cluster.is_converged() and equal_tables(cluster), 30.0)
    demand(healed, "P13 the halves are one cluster within 30 s", [m.node.alive for m in cluster.running_machines()])
    return cluster.now - seconds - 3.0


def all_restart(seed, *, count=100, loss=0.05, over=5.0, within=10.0):
    """P11: restarts all nodes in random order. Returns the seconds from the last restart until all know each other."""
    cluster = rest(count, seed, network=Network(loss=loss), record=bytes(440))
    cluster.seeds = [0, 1, 2]
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED})
    cluster.run(3.0)

    def restart(index):
        cluster.crash(index)
        cluster.restart(index)
        cluster.publish(index, bytes(440))

    for index in range(count):
        cluster.call_later(over * cluster.rng.random(), restart, index)
    cluster.run(over)
    demand(cluster.run_until(lambda: meshed(cluster), within), "P11 all nodes know each other", holes(cluster))
    return cluster.now - over - 3.0


def meshed(cluster):
    return not holes(cluster, most=1)


def holes(cluster, most=5):
    """Returns pairs of nodes where the first does not show the second alive in its current generation."""
    found = []
    for one in cluster.running_machines():
        table = one.node._core.table
        for other in cluster.running_machines():
            entry = table.get(other.identity.node_id)
            if entry is None or entry.state is not State.ALIVE or entry.status.generation != other.identity.generation:
                found.append((one.index, other.index))
                if len(found) >= most:
                    return found
    return found
