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
from sim_checks import (
    alive_counts,
    equal_tables,
    established_cluster,
    false_deaths,
    is_fully_connected,
    require,
    require_no_deaths,
)

FRAMES = PlainFrameCodec("shoal")
OUTSIDE_ADDRESS = ("10.9.9.9", 7931)


def own_status_of(cluster, index):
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
    cluster.inject_datagram(
        to, forged(own_status_of(cluster, sender), *claims), source or cluster.machines[sender].address
    )


def reported_death_is_refuted(seed, *, count=16):
    """Checks that a forged report of a node's death is refuted by that node, and that no node is declared dead."""
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    inject(cluster, 2, 3, own_status_of(cluster, 5)._replace(rank=Rank.DEAD))
    cluster.run(30.0)
    require_no_deaths(cluster, "P7 a reported death alone makes no node dead")
    require(own_status_of(cluster, 5).incarnation == 1, "the accused node refutes", own_status_of(cluster, 5))


def claims_of_dead_nodes_are_ignored(seed, *, count=16):
    """Checks that nodes ignore reports of deaths from a node that they have already declared dead.

    This scenario comes from issue 15894 of the DAOS project.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    dead_node = 1
    cluster.crash(dead_node)
    cluster.run(40.0)
    cluster.observed_changes.clear()

    # In the dead node's name, tell each node that its peers are dead.
    for receiver in range(2, count):
        reports = [
            own_status_of(cluster, peer)._replace(rank=Rank.DEAD) for peer in range(2, count) if peer != receiver
        ]
        inject(cluster, receiver, dead_node, *reports)
    cluster.run(20.0)
    accusations = cluster.changes_of_kind(ChangeKind.SUSPECTED, ChangeKind.FAILED)
    false_accusations = [event for event in accusations if cluster.index_of(event.subject) != dead_node]
    require(not false_accusations, "daos#15894 claims of a dead node are ignored", false_accusations[:3])


def deaf_node_accuses_nobody(seed, *, count=16, seconds=8.0):
    """Blocks all packets to one node for `seconds`, and checks that this node suspects no peer of having failed.

    A node that hears from nobody must assume that its own connection is broken. This holds only for a short outage:
    `seconds` must be less than twice the minimum time from suspecting a node to declaring it dead.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    cluster.partitions.block_inbound([3])
    cluster.run(seconds)
    accused = [h for h in cluster.changes_of_kind(ChangeKind.SUSPECTED) if cluster.index_of(h.subject) != 3]
    require(not accused, "a node without a witness accuses nobody", accused[:3])


def deaf_node_keeps_to_its_budget(seed, *, count=32, seconds=60.0):
    """Checks that a node whose incoming packets are all dropped does not accuse the whole cluster of failing.

    To that node, every peer looks dead. The node must notice that it is isolated, and suspect only a few peers at a
    time. Its suspicions must not make the healthy nodes declare each other dead.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    deaf_index = 3
    cluster.partitions.block_inbound([deaf_index])
    deaf_node = cluster.machines[deaf_index].node
    cluster.run(min_suspicion_timeout(cluster.settings, count) + 2.0)
    require(deaf_node.isolated, "isolated after the shortest suspicion")

    end = cluster.now + seconds
    while cluster.now < end:
        cluster.run(0.5)
        limit = max_unconfirmed_suspicions(deaf_node._core.table.cluster_size)
        require(deaf_node.suspected <= limit, "budget of unconfirmed suspicions", deaf_node.suspected, limit)
    false_positives = false_deaths(cluster, [deaf_index])
    require(not false_positives, "an isolated node makes no other node dead", false_positives[:3])


def refuted_is_no_death(seed, *, count=12):
    """Checks that a briefly frozen node is suspected, but refutes the suspicion in time and is never declared dead."""
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    for _ in range(6):
        cluster.freeze(4, 3.4)
        cluster.run(30.0)
        require_no_deaths(cluster, "P9 a node that refutes in time is never shown dead")
    require(cluster.changes_of_kind(ChangeKind.SUSPECTED), "the scenario causes a suspicion")
    require(is_fully_connected(cluster), "all alive at the end")


def restart_is_one_replacement(seed, *, count=16):
    """Restarts a node at a new address, and checks the events that the other nodes report about it.

    Each node must report exactly one "replaced" event and one "address" event, and nothing else. Returns the seconds
    until the last node has noticed the restart.
    """
    cluster = established_cluster(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    cluster.crash(5)
    cluster.run(0.1)
    cluster.restart(5, moved=True)
    at = cluster.now
    cluster.run(20.0)
    events = sorted((h.observer, h.what.value) for h in cluster.observed_changes if h.observer != 5)
    expected = sorted((i, what) for i in range(count) if i != 5 for what in ("address", "replaced"))
    require(events == expected, "one replacement for everybody", events[:4])
    return max(cluster.first_seen_times(ChangeKind.REPLACED, 5).values()) - at


def news_is_sent_a_limited_number_of_times(seed, *, count=16):
    """Checks that nodes stop retransmitting an update: 10 s after a few updates, all broadcast queues must be empty."""
    cluster = established_cluster(count, seed)
    cluster.run(2.0)
    for index in range(4):
        cluster.publish(index, bytes(100), SectionKind.SCHEDULE)
    cluster.run(10.0)
    queued = [len(m.node._parts.broadcaster) for m in cluster.machines]
    require(not any(queued), "queues drain to 0", queued)


def lost_news_arrives_by_sync(seed, *, count=16, within=10.0):
    """Checks that anti-entropy (a full state sync) delivers an update whose gossip packets were all lost.

    The update must reach all nodes in `within` seconds, which is long before the periodic sync is due.
    """
    cluster = established_cluster(count, seed)
    cluster.run(40.0)

    # Publish an update, but lose both its first packets and its queued retransmissions.
    cluster.network = Network(loss=1.0)
    cluster.publish(7, b"changed", SectionKind.SCHEDULE)
    publisher = cluster.machines[7].node._parts
    publisher.broadcaster.clear()
    # Two triggers start an early sync: the nodes' tables differ and have stopped changing, or they have differed for
    # longer than a backoff. Make the backoff long, so that only the first trigger is tested.
    sync = publisher.stream_sync
    sync._backoff = sync._core.settings.sync_interval
    cluster.network = Network()

    require(not equal_tables(cluster), "the scenario makes the tables differ")
    is_repaired = cluster.run_until(lambda: equal_tables(cluster), within)
    require(is_repaired, "P4 quiet tables become equal by a sync", cluster.now)


def duplicate_takes_a_new_id(seed, *, count=12):
    """Starts a node with a copy of another node's state directory, and checks that the clash of ids is resolved.

    Within 15 s, the conflict must be reported, and one of the two nodes must take a new id.
    """
    cluster = established_cluster(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    clone = cluster.clone(4)
    cluster.start([clone.index])
    cluster.run(15.0)
    ids = {machine.identity.node_id for machine in cluster.running_machines()}
    require(len(ids) == count + 1, "two nodes have different ids", len(ids))
    require(cluster.conflicts, "the conflict is reported")

    # The cluster must then stay stable, without further conflicts or flapping.
    cluster.observed_changes.clear()
    conflict_count = len(cluster.conflicts)
    cluster.run(60.0)
    signs_of_flapping = {ChangeKind.SUSPECTED, ChangeKind.REPLACED, ChangeKind.ADDRESS}
    flapping = [event for event in cluster.observed_changes if event.what in signs_of_flapping]
    require(not flapping and len(cluster.conflicts) == conflict_count, "the ids change only once", flapping[:3])
    require(is_fully_connected(cluster), "all nodes know each other", alive_counts(cluster))


def spoofed_flood_is_not_amplified(seed, *, count=8, packets=200, unknown_senders=False):
    """Checks that the cluster sends no more bytes to a spoofed source address than the spoofed packets contained.

    By default, the packets are pings in the name of a member. With `unknown_senders`, they come from random node ids,
    and every second packet announces invented members. Returns the amplification factor. This scenario comes from issue
    371 of HashiCorp's memberlist.
    """
    cluster = established_cluster(count, seed, record=bytes(440))
    cluster.run(5.0)
    # Give every node an update to spread, which could be piggybacked on its replies.
    for index in range(count):
        cluster.publish(index, bytes(400), SectionKind.SCHEDULE)
    spoofed_bytes = reflected_bytes = 0

    def count_reflected_bytes(_machine, data, destination):
        nonlocal reflected_bytes
        if destination == OUTSIDE_ADDRESS:
            reflected_bytes += len(data)

    cluster.tap = count_reflected_bytes
    member = own_status_of(cluster, 5)
    # Send the packets to node 1, with a source address outside the cluster.
    for number in range(packets):
        if unknown_senders:
            sender = SenderStatus(cluster.rng.randbytes(16), member.generation, 0)
        else:
            sender = SenderStatus(*member[:3])
        if unknown_senders and number % 2:
            packet = _gossip_about_invented_members(sender, cluster.rng)
        else:
            packet = _forged_ping(sender, own_status_of(cluster, 1), number)
        spoofed_bytes += len(packet)
        cluster.inject_datagram(1, packet, OUTSIDE_ADDRESS)
        cluster.run(0.01)
    cluster.run(60.0)
    require(reflected_bytes <= spoofed_bytes, "memberlist#371 amplified", reflected_bytes, spoofed_bytes)
    return reflected_bytes / spoofed_bytes


def _forged_ping(sender, target, sequence_number):
    target_part = wire.pack_ping_target(target.node_id, target.generation, Rank.ALIVE, 0)
    header = wire.pack_probe_header(wire.PING, sequence_number, sender, 0, (0, bytes(8), 1, 0, 1))
    return FRAMES.wrap(header + target_part)


def _gossip_about_invented_members(sender, rng):
    """Returns a gossip packet that announces 15 members with random ids, all at an address outside the cluster."""
    rows = [pack_row(MemberRow(MemberStatus(rng.randbytes(16), 1, 0, Rank.ALIVE, OUTSIDE_ADDRESS))) for _ in range(15)]
    return FRAMES.wrap(wire.pack_message(wire.GOSSIP, sender, rows))


def dead_stay_dead(seed, *, count=24):
    """Checks that no node shows a crashed node as alive again when gossip from before the crash arrives late."""
    cluster = established_cluster(count, seed, network=Network(reordered=0.3, max_reorder_delay=20.0))
    cluster.run(5.0)
    victim = 6
    stale_alive = own_status_of(cluster, victim)
    stale_suspect = stale_alive._replace(rank=Rank.SUSPECT, accusers=(bytes(8),))
    cluster.crash(victim)
    cluster.run(60.0)
    cluster.observed_changes.clear()

    # Deliver the outdated statuses to three nodes, in the name of node 9.
    for receiver in (1, 2, 3):
        inject(cluster, receiver, 9, stale_alive, stale_suspect)
    cluster.run(30.0)
    events = cluster.changes_of_kind(ChangeKind.JOINED, ChangeKind.REFUTED)
    revivals = [event for event in events if cluster.index_of(event.subject) == victim]
    require(not revivals, "P7 dead nodes stay dead", revivals[:3])
    entries = {machine.node._core.table.get(stale_alive.node_id) for machine in cluster.running_machines()}
    require(all(entry is not None and entry.state is State.DEAD for entry in entries), "P7 tombstones are kept")


def limits_are_refused(seed, *, count=12):
    """Checks that forged member statuses with huge version numbers do no harm.

    A status has two version numbers. The generation rises when a node restarts, and the incarnation rises when the node
    refutes a suspicion.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    target, forged_sender = own_status_of(cluster, 4), 9

    # Every node must drop a status whose version is out of range, and must count it as malformed.
    invalid_versions = ((1 << 63, 0), ((1 << 64) - 1, 0), (target.generation, (1 << 32) - 1))
    for rank in (Rank.ALIVE, Rank.DEAD, Rank.LEFT):
        for generation, incarnation in invalid_versions:
            status = MemberStatus(target.node_id, generation, incarnation, rank, target.address)
            for receiver in range(count):
                inject(cluster, receiver, forged_sender, status)
    cluster.run(30.0)
    require(not cluster.observed_changes, "refused", cluster.observed_changes[:3])
    counters = [counter for machine in cluster.machines for counter in machine.node.counters.items()]
    malformed_count = sum(value for name, value in counters if name.startswith("malformed"))
    require(malformed_count >= 9 * count, "counted", malformed_count)

    # Send false reports of the target's death, with the largest valid version numbers. The target must refute the
    # reports, or rejoin under a new id. Either way, all nodes must still show it alive.
    inject(cluster, 2, forged_sender, target._replace(generation=(1 << 63) - 1, rank=Rank.DEAD))
    inject(cluster, 3, forged_sender, target._replace(incarnation=(1 << 32) - 2, rank=Rank.DEAD))
    cluster.run(60.0)
    alive = alive_counts(cluster)
    require(alive == [count] * count, "alive everywhere", alive)


def paused_node_declares_nobody_dead(seed, *, count=12):
    """Checks that a node that resumes after a freeze does not declare a healthy peer dead.

    The node suspects the peer just before it freezes, and the peer recovers during the freeze. When the node resumes,
    its timeout for that suspicion has expired, but the node must not act on it.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    suspect, frozen = 4, 7
    cluster.partitions.block([suspect], range(count))
    is_suspected = cluster.run_until(lambda: cluster.state_seen_by(frozen, suspect) is State.SUSPECT, 30.0, every=0.02)
    require(is_suspected, "the scenario causes a suspicion")
    cluster.freeze(frozen, 40.0)
    cluster.heal()
    cluster.run(60.0)
    deaths = [death for death in cluster.changes_of_kind(ChangeKind.FAILED) if death.observer == frozen]
    details = [(death.at, cluster.index_of(death.subject)) for death in deaths[:3]]
    require(not deaths, "P9 a paused node declares nobody dead", details)
