"""Problems of other clusters that were reported publicly: forged, damaged or foreign packets, and duplicate identities.

Each test is named after the report.
"""

from __future__ import annotations

from collections import Counter
from itertools import permutations
from random import Random

import pytest
import sim_checks as checks
import sim_churn as churn
import sim_scenes as scenes
from shoal.gossip import ChangeKind, Rank, SectionKind, SectionTooLarge, Settings, State
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.values.member import MAX_SECTION_BYTES
from shoal.gossip.values.timing import min_suspicion_timeout
from shoal.gossip.wire.keyring import KeyRing
from shoal.gossip.wire.seal import Seal


def recorded(cluster):
    """Returns a list that collects every datagram as it is sent, with its source and the receiver's index."""
    seen = []
    cluster.tap = lambda machine, data, to: seen.append((data, machine.address, cluster.by_address[to].index))
    return seen


def calm(cluster):
    """Returns True when all nodes are alive on all nodes, and there were only events of vitals."""
    return not [h for h in cluster.observed_changes if h.what is not ChangeKind.VITALS] and checks.is_fully_connected(
        cluster
    )


def test_serf_336_a_frame_with_any_flipped_bit_is_refused_and_changes_no_table():
    cluster = checks.established_cluster(4, 1, record=bytes(40))
    seen = recorded(cluster)
    cluster.run(1.5)
    cluster.publish(2, b"news", SectionKind.SCHEDULE)
    cluster.run(1.5)
    cluster.tap = None
    kinds = {frame[0][4]: frame for frame in seen}
    cluster.run(10.0)
    cluster.observed_changes.clear()
    tables = [checks.table_of(m) for m in cluster.machines]
    flips = 0
    for data, source, to in kinds.values():
        for bit in range(8 * len(data)):
            flipped = bytearray(data)
            flipped[bit // 8] ^= 1 << bit % 8
            cluster.inject_datagram(to, bytes(flipped), source)
            flips += 1
    assert flips > 2000
    assert not cluster.observed_changes
    assert tables == [checks.table_of(m) for m in cluster.machines]
    refused = sum(n for m in cluster.machines for what, n in m.node.counters.items() if what.startswith("refused"))
    assert refused == flips


@pytest.mark.parametrize("seed", range(2))
def test_memberlist_358_member_statuses_with_out_of_range_version_numbers_are_refused(seed):
    scenes.limits_are_refused(seed)


@pytest.mark.parametrize(
    "order", list(permutations([(1, Rank.ALIVE), (1, Rank.DEAD), (10, Rank.DEAD), (2, Rank.ALIVE)]))
)
def test_al8n_197_merging_member_statuses_gives_the_same_result_in_any_order(order):
    cluster = checks.established_cluster(6, 1)
    cluster.run(5.0)
    cluster.crash(4)
    low = min_suspicion_timeout(cluster.settings, 6)
    first = cluster.now
    for incarnation, rank in order:
        claim = scenes.own_status_of(cluster, 4)._replace(incarnation=incarnation, rank=rank)
        scenes.inject(cluster, 1, 2, claim)
    entry = cluster.machines[1].node._core.table.get(cluster.machines[4].identity.node_id)
    assert (entry.status.incarnation, entry.status.rank) == (10, Rank.DEAD)
    assert entry.state is State.SUSPECT
    cluster.run(first + low + 0.1 - cluster.now)
    assert cluster.state_seen_by(1, 4) is State.DEAD


@pytest.mark.parametrize("step", [32, pytest.param(1, marks=pytest.mark.big)])
def test_alertmanager_1340_published_data_of_any_size_up_to_the_limit_reaches_all_members(step):
    """`step` applies above the size of two packets, where all sections travel in the same way."""
    cluster = checks.established_cluster(3, 1)
    cluster.run(2.0)
    for size in (*range(3072), *range(3072, MAX_SECTION_BYTES + 1, step)):
        cluster.publish(0, Random(size).randbytes(size), SectionKind.ENGINES)
        assert cluster.run_until(
            lambda size=size: all(
                (held := cluster.section_seen_by(other, 0, SectionKind.ENGINES)) is not None
                and len(held.payload) == size
                for other in (1, 2)
            ),
            10.0,
        ), size
    for size in range(MAX_SECTION_BYTES + 1, 17 * 1024 + 1):
        with pytest.raises(SectionTooLarge):
            cluster.publish(0, bytes(size), SectionKind.ENGINES)
    cluster.run(10.0)
    assert not any(len(m.node._parts.broadcaster) for m in cluster.machines)


def test_mimir_6187_a_node_of_another_cluster_at_a_dead_members_address_is_refused():
    cluster = checks.established_cluster(6, 1)
    cluster.run(5.0)
    cluster.crash(4)
    foreign = cluster.add(settings=Settings.lan(cluster="other"), address=cluster.machines[4].address)
    cluster.seeds = [0]
    cluster.start([foreign.index])
    cluster.run(130.0)
    ours = [m for m in cluster.running_machines() if m is not foreign]
    assert len(foreign.node._core.table) == 1
    assert all(foreign.identity.node_id not in checks.table_of(m) for m in ours)
    assert not checks.false_deaths(cluster, [4, foreign.index])
    refused = sum(n for m in ours for what, n in m.node.counters.items() if what.startswith("refused"))
    assert refused > 0
    # Each node that received the packets logs them once a minute.
    assert 0 < sum(cluster.log_counts.values()) <= 3 * (len(ours) + 1)


def test_serf_579_a_node_that_was_off_during_a_key_rotation_rejoins_with_the_new_key():
    old, new = b"o" * 32, b"n" * 32
    cluster = Cluster(0, Settings.lan(), seed=1)
    for number in range(5):
        cluster.add(seal=Seal(KeyRing.of([old]), "shoal", Random(number)))
    cluster.start()
    assert cluster.run_until(cluster.is_converged, 10.0)
    cluster.crash(4)
    for step in ("install", "use"):
        for machine in cluster.machines[:4]:
            ring = machine.seal.ring
            machine.seal.ring = ring.install(new) if step == "install" else ring.use(KeyRing.of([new]).in_use)
        cluster.run(20.0)
    assert not checks.false_deaths(cluster, [4])
    cluster.restart(4)
    cluster.run(30.0)
    # The node cannot read packets with the new key, but the others can still read its packets.
    opened = [cluster.machines[index].node.member(cluster.machines[4].identity.node_id) for index in range(4)]
    assert all(member is not None for member in opened)
    cluster.machines[4].seal.ring = cluster.machines[4].seal.ring.install(new)
    assert cluster.run_until(cluster.is_converged, 30.0), [m.node.alive for m in cluster.running_machines()]


@pytest.mark.parametrize("unknown_senders", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_memberlist_371_a_spoofed_flood_is_not_amplified(seed, unknown_senders):
    scenes.spoofed_flood_is_not_amplified(seed, unknown_senders=unknown_senders)


def test_memberlist_236_http_and_random_bytes_on_the_port_are_only_counted_and_logged():
    cluster = checks.established_cluster(4, 1)
    cluster.run(5.0)
    chance = Random(1)
    for number in range(3000):
        data = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" if number % 2 else chance.randbytes(chance.randrange(1500))
        cluster.inject_datagram(1, data, (f"10.9.{number % 7}.9", 999))
        if number % 10 == 0:
            cluster.run(0.6)
    assert calm(cluster)
    counted = sum(n for what, n in cluster.machines[1].node.counters.items() if what.startswith(("refused", "limited")))
    assert counted > 0
    assert sum(cluster.log_counts.values()) <= cluster.now / 60 + 1


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_daos_15894_gossip_from_a_dead_member_is_ignored(seed):
    scenes.claims_of_dead_nodes_are_ignored(seed)


@pytest.mark.parametrize("seed", checks.seeds(1, big=6))
def test_a_copied_state_directory_makes_one_of_the_two_nodes_take_a_new_id(seed):
    scenes.duplicate_takes_a_new_id(seed)


def test_alertmanager_1661_a_node_joins_once_its_seed_resolves_to_the_right_address():
    cluster = checks.established_cluster(4, 1)
    late = cluster.add()
    responder = [([], 60.0), ([("10.77.7.7", 7931)], 30.0), ([cluster.machines[0].address], 60.0)]
    cluster.resolve = lambda machine: responder[0][0] if machine is late else []
    cluster.start([late.index])
    while len(responder) > 1:
        cluster.run(responder[0][1])
        assert not late.node.joined
        responder.pop(0)
    assert cluster.run_until(cluster.is_converged, responder[0][1])


def test_consul_529_ipv4_mapped_and_ipv6_seeds_give_each_member_one_row_and_one_address():
    cluster = checks.established_cluster(3, 1)
    mapped = cluster.add(address=("10.0.0.200", 7931))
    six = cluster.add(address=("fd00::7", 7931))
    cluster.seeds = [0]
    written = [("::ffff:10.0.0.0", 7931), ("10.0.0.0", 7931), ("fd00:0:0::7", 7931)]
    cluster.resolve = lambda _: written
    cluster.start([mapped.index, six.index])
    cluster.run(20.0)
    assert checks.is_fully_connected(cluster)
    assert [len(m.node._core.table) for m in cluster.machines] == [5] * 5
    addresses = {m.address for machine in cluster.machines for m in machine.node.members()}
    assert addresses == {machine.address for machine in cluster.machines}


@pytest.mark.parametrize("count", [pytest.param(150, id="150"), pytest.param(2000, id="2000", marks=pytest.mark.big)])
def test_memberlist_158_many_nodes_join_through_one_seed_whose_state_stays_bounded(count):
    cluster = Cluster(count, Settings.lan(), seed=1)
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED, ChangeKind.SUSPECTED})
    joined, held = {}, Counter()

    def note():
        for what, size in churn.sizes(cluster.machines[0]).items():
            held[what] = max(held[what], size)
        for machine in cluster.machines:
            if machine.index not in joined and machine.node.joined:
                joined[machine.index] = cluster.now
        cluster.call_later(0.1, note)

    note()
    cluster.start(within=1.0)
    assert cluster.run_until(lambda: len(joined) == count, 60.0)
    assert sorted(joined.values())[int(0.95 * count)] < 15.0
    assert cluster.run_until(cluster.is_converged, 60.0)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)
    assert len(cluster.machines[0].node._core.table) == count
    # The seed never held more than two entries of any kind for each node.
    assert all(size <= 2 * count for size in held.values()), held


def test_replayed_packets_change_nothing():
    cluster = checks.established_cluster(6, 1)
    cluster.seeds = [0]
    seen = recorded(cluster)
    cluster.run(10.0)
    cluster.crash(2)
    cluster.run(0.2)
    cluster.restart(2)
    cluster.leave(3)
    cluster.run(30.0)
    cluster.tap = None
    cluster.observed_changes.clear()
    before = [checks.table_of(m) for m in cluster.running_machines()]
    for data, source, to in seen:
        cluster.inject_datagram(to, data, source)
        cluster.run(0.001)
    cluster.run(30.0)
    assert not [h for h in cluster.observed_changes if h.what is not ChangeKind.VITALS]
    assert before == [checks.table_of(m) for m in cluster.running_machines()]
