"""Checks how the gossip protocol handles forged messages, nodes that receive nothing, duplicate ids and lost updates.

Each check runs a scenario on a simulated cluster of `count` nodes, and raises `Broken` if the outcome is wrong. The
forged messages are limited to what any host on the network could send: well-formed packets, with any source address.
"""

from __future__ import annotations

from shoal.gossip import ChangeKind, Rank, SectionKind, State
from shoal.gossip.simulator.cluster import Network
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.values.timing import max_unconfirmed_suspicions, min_suspicion_timeout
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.items import pack_row
from shoal.gossip.wire.messages import MemberRow, SenderStatus
from sim_checks import demand, equal_tables, false_deaths, meshed, rest

FRAMES = PlainFrameCodec("shoal")
FOREIGN = ("10.9.9.9", 7931)


def claim_of(cluster, index):
    """Returns the gossip status that the node with this index reports for itself, including its version numbers."""
    return cluster.machines[index].node._core.me.status


def forged(sender, *claims, frames=FRAMES):
    """Returns a gossip packet that carries the given member statuses, and appears to come from `sender`.

    `sender` is the member status of the node to impersonate.
    """
    speaker = SenderStatus(sender.node_id, sender.generation, sender.incarnation)
    return frames.wrap(wire.pack_message(wire.GOSSIP, speaker, [pack_row(MemberRow(claim)) for claim in claims]))


def inject(cluster, to, sender, *claims, source=None):
    """Delivers a forged gossip packet with the given member statuses to the node with the index `to`.

    The packet appears to come from the node with the index `sender`. `source` overrides the packet's source address.
    """
    cluster.inject_datagram(to, forged(claim_of(cluster, sender), *claims), source or cluster.machines[sender].address)


def reported_death_is_refuted(seed, *, count=16):
    """Checks that a forged report of a node's death is refuted by that node, and that no node is declared dead."""
    cluster = rest(count, seed)
    cluster.run(5.0)
    inject(cluster, 2, 3, claim_of(cluster, 5)._replace(rank=Rank.DEAD))
    cluster.run(30.0)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P7 a reported death alone makes no node dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    demand(claim_of(cluster, 5).incarnation == 1, "the accused node refutes", claim_of(cluster, 5))


def claims_of_dead_nodes_are_ignored(seed, *, count=16):
    """Reported as daos#15894. A node that all others show dead claims that all others are dead."""
    cluster = rest(count, seed)
    cluster.run(5.0)
    cluster.crash(1)
    cluster.run(40.0)
    cluster.observed_changes.clear()
    for observer in range(2, count):
        dead = [claim_of(cluster, i)._replace(rank=Rank.DEAD) for i in range(2, count) if i != observer]
        inject(cluster, observer, 1, *dead)
    cluster.run(20.0)
    accused = [
        h for h in cluster.changes_of_kind(ChangeKind.SUSPECTED, ChangeKind.FAILED) if cluster.index_of(h.subject) != 1
    ]
    demand(not accused, "daos#15894 claims of a dead node are ignored", accused[:3])


def deaf_node_accuses_nobody(seed, *, count=16, seconds=8.0):
    """Checks that a node that receives no packets for a short time suspects no other node.

    The node must assume that its own connection has failed. `seconds` must be less than twice the minimum suspicion
    timeout.
    """
    cluster = rest(count, seed)
    cluster.run(5.0)
    cluster.partitions.block_inbound([3])
    cluster.run(seconds)
    accused = [h for h in cluster.changes_of_kind(ChangeKind.SUSPECTED) if cluster.index_of(h.subject) != 3]
    demand(not accused, "a node without a witness accuses nobody", accused[:3])


def deaf_node_keeps_to_its_budget(seed, *, count=32, seconds=60.0):
    """A node that receives nothing for long may accuse only a limited number of others, and none of them dies."""
    cluster = rest(count, seed)
    cluster.run(5.0)
    cluster.partitions.block_inbound([3])
    node = cluster.machines[3].node
    low = min_suspicion_timeout(cluster.settings, count)
    cluster.run(low + 2.0)
    demand(node.isolated, "isolated after the shortest suspicion")
    end = cluster.now + seconds
    while cluster.now < end:
        cluster.run(0.5)
        allowed = max_unconfirmed_suspicions(node._core.table.cluster_size)
        demand(node.suspected <= allowed, "budget of unconfirmed suspicions", node.suspected, allowed)
    wrong = false_deaths(cluster, [3])
    demand(not wrong, "an isolated node makes no other node dead", wrong[:3])


def refuted_is_no_death(seed, *, count=12):
    """Checks that a briefly frozen node is suspected, but refutes the suspicion in time and is never declared dead."""
    cluster = rest(count, seed)
    cluster.run(5.0)
    for _ in range(6):
        cluster.freeze(4, 3.4)
        cluster.run(30.0)
        demand(
            not cluster.changes_of_kind(ChangeKind.FAILED),
            "P9 a node that refutes in time is never shown dead",
            cluster.changes_of_kind(ChangeKind.FAILED)[:3],
        )
    demand(cluster.changes_of_kind(ChangeKind.SUSPECTED), "the scenario causes a suspicion")
    demand(meshed(cluster), "all alive at the end")


def restart_is_one_replacement(seed, *, count=16):
    """Checks that when a node restarts at a new address, each other node reports only "replaced" and "address", once.

    Returns the seconds from the restart until the last node has noticed the restart.
    """
    cluster = rest(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    cluster.crash(5)
    cluster.run(0.1)
    cluster.restart(5, moved=True)
    at = cluster.now
    cluster.run(20.0)
    events = sorted((h.observer, h.what.value) for h in cluster.observed_changes if h.observer != 5)
    expected = sorted((i, what) for i in range(count) if i != 5 for what in ("address", "replaced"))
    demand(events == expected, "one replacement for everybody", events[:4])
    return max(cluster.first_seen_times(ChangeKind.REPLACED, 5).values()) - at


def news_is_sent_a_limited_number_of_times(seed, *, count=16):
    """Checks that nodes stop retransmitting an update: 10 s after a few updates, all broadcast queues must be empty."""
    cluster = rest(count, seed)
    cluster.run(2.0)
    for index in range(4):
        cluster.publish(index, bytes(100), SectionKind.SCHEDULE)
    cluster.run(10.0)
    queued = [len(m.node._parts.broadcaster) for m in cluster.machines]
    demand(not any(queued), "queues drain to 0", queued)


def lost_news_arrives_by_sync(seed, *, count=16, within=10.0):
    """News that gossip lost arrives by a sync soon after the table is quiet, long before the next regular sync."""
    cluster = rest(count, seed)
    cluster.run(40.0)
    cluster.network = Network(loss=1.0)
    cluster.publish(7, b"changed", SectionKind.SCHEDULE)
    queue = cluster.machines[7].node._parts.broadcaster
    queue.clear()
    # As after a busy time. Without a backoff, a lasting difference alone would start the sync just as soon.
    sync = cluster.machines[7].node._parts.stream_sync
    sync._backoff = sync._core.settings.sync_interval
    cluster.network = Network()
    demand(not equal_tables(cluster), "the scenario makes the tables differ")
    filled = cluster.run_until(lambda: equal_tables(cluster), within)
    demand(filled, "P4 quiet tables become equal by a sync", cluster.now)


def duplicate_takes_a_new_id(seed, *, count=12):
    """A copied state directory: one of the two nodes takes a new id within seconds, once, and reports the conflict."""
    cluster = rest(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    twin = cluster.clone(4)
    cluster.start([twin.index])
    cluster.run(15.0)
    ids = {m.identity.node_id for m in cluster.running_machines()}
    demand(len(ids) == count + 1, "two nodes have different ids", len(ids))
    demand(cluster.conflicts, "the conflict is reported")
    cluster.observed_changes.clear()
    conflicts = len(cluster.conflicts)
    cluster.run(60.0)
    flapping = [
        h for h in cluster.observed_changes if h.what in {ChangeKind.SUSPECTED, ChangeKind.REPLACED, ChangeKind.ADDRESS}
    ]
    demand(not flapping and len(cluster.conflicts) == conflicts, "the ids change only once", flapping[:3])
    demand(meshed(cluster), "all nodes know each other", [m.node.alive for m in cluster.running_machines()])


def spoofed_flood_is_not_amplified(seed, *, count=8, packets=200, unknown_senders=False):
    """Reported as memberlist#371. A forged source address never gets more bytes than the forged packets contained.

    The packets are pings in a member's name, or all kinds of messages from unknown senders.
    """
    cluster = rest(count, seed, record=bytes(440))
    cluster.run(5.0)
    for index in range(count):
        cluster.publish(index, bytes(400), SectionKind.SCHEDULE)
    received, sent = 0, 0

    def tap(_machine, data, to):
        nonlocal sent
        if to == FOREIGN:
            sent += len(data)

    cluster.tap = tap
    claim = claim_of(cluster, 5)
    for number in range(packets):
        speaker = (
            SenderStatus(cluster.rng.randbytes(16), claim.generation, 0)
            if unknown_senders
            else SenderStatus(*claim[:3])
        )
        target_part = wire.pack_ping_target(
            claim_of(cluster, 1).node_id, claim_of(cluster, 1).generation, Rank.ALIVE, 0
        )
        header = wire.pack_probe_header(wire.PING, number, speaker, 0, (0, bytes(8), 1, 0, 1))
        data = FRAMES.wrap(header + target_part)
        if unknown_senders and number % 2:
            rows = [
                pack_row(MemberRow(MemberStatus(cluster.rng.randbytes(16), 1, 0, Rank.ALIVE, FOREIGN)))
                for _ in range(15)
            ]
            data = FRAMES.wrap(wire.pack_message(wire.GOSSIP, speaker, rows))
        received += len(data)
        cluster.inject_datagram(1, data, FOREIGN)
        cluster.run(0.01)
    cluster.run(60.0)
    demand(sent <= received, "memberlist#371 amplified", sent, received)
    return sent / received


def dead_stay_dead(seed, *, count=24):
    """After a crash no node shows the dead node alive again, even when old rows arrive late."""
    cluster = rest(count, seed, network=Network(reordered=0.3, max_reorder_delay=20.0))
    cluster.run(5.0)
    stale = claim_of(cluster, 6)
    cluster.crash(6)
    cluster.run(60.0)
    cluster.observed_changes.clear()
    for observer in (1, 2, 3):
        inject(cluster, observer, 9, stale, stale._replace(rank=Rank.SUSPECT, accusers=(bytes(8),)))
    cluster.run(30.0)
    back = [
        h for h in cluster.changes_of_kind(ChangeKind.JOINED, ChangeKind.REFUTED) if cluster.index_of(h.subject) == 6
    ]
    demand(not back, "P7 dead nodes stay dead", back[:3])
    shown = {m.node._core.table.get(stale.node_id) for m in cluster.running_machines()}
    demand(all(e is not None and e.state is State.DEAD for e in shown), "P7 tombstones are kept")


def limits_are_refused(seed, *, count=12):
    """Rows with values at or beyond the limit of their type change nothing."""
    cluster = rest(count, seed)
    cluster.run(5.0)
    target = claim_of(cluster, 4)
    for rank in (Rank.ALIVE, Rank.DEAD, Rank.LEFT):
        for generation, incarnation in (((1 << 63), 0), ((1 << 64) - 1, 0), (target.generation, (1 << 32) - 1)):
            claim = MemberStatus(target.node_id, generation, incarnation, rank, target.address)
            for observer in range(count):
                inject(cluster, observer, 9, claim)
    cluster.run(30.0)
    demand(not cluster.observed_changes, "refused", cluster.observed_changes[:3])
    refused = sum(v for m in cluster.machines for k, v in m.node.counters.items() if k.startswith("malformed"))
    demand(refused >= 9 * count, "counted", refused)
    # With the largest valid values, the owner refutes or takes another id, and is alive on all nodes.
    inject(cluster, 2, 9, target._replace(generation=(1 << 63) - 1, rank=Rank.DEAD))
    inject(cluster, 3, 9, target._replace(incarnation=(1 << 32) - 2, rank=Rank.DEAD))
    cluster.run(60.0)
    alive = [m.node.alive for m in cluster.running_machines()]
    demand(alive == [count] * count, "alive everywhere", alive)


def paused_node_declares_nobody_dead(seed, *, count=12):
    """Checks that a node that resumes after a freeze does not act on a suspicion that was refuted during the freeze.

    Node 7 is frozen while it suspects node 4. After resuming, node 7 must not declare any node dead.
    """
    cluster = rest(count, seed)
    cluster.run(5.0)
    cluster.partitions.block([4], range(count))
    suspected = cluster.run_until(lambda: cluster.state_seen_by(7, 4) is State.SUSPECT, 30.0, every=0.02)
    demand(suspected, "the scenario causes a suspicion")
    cluster.freeze(7, 40.0)
    cluster.heal()
    cluster.run(60.0)
    killed = [h for h in cluster.changes_of_kind(ChangeKind.FAILED) if h.observer == 7]
    demand(
        not killed, "P9 a paused node declares nobody dead", [(h.at, cluster.index_of(h.subject)) for h in killed[:3]]
    )
