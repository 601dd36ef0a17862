"""A pool's members agree on one holder for each slot, and leave healthy slots alone. The seed determines each run."""

import itertools
import random

import pytest
from shoal.agent.protocol.worker_labels import ROOM
from sim_pool import START_LIMIT_SECONDS, PoolSimulation

SMALL = [(seed, *random.Random(seed).choice([(2, 1), (3, 3), (3, 8), (4, 32), (5, 4), (7, 12)])) for seed in range(8)]
MORE = [(seed, random.Random(seed).randint(2, 12), random.Random(-seed).randint(1, 32)) for seed in range(8, 14)]
SIZES = pytest.mark.parametrize(
    ("seed", "members", "slots"),
    [*SMALL, *(pytest.param(*row, marks=pytest.mark.long) for row in [*MORE, (24, 40, 32), (25, 40, 5)])],
)


def settled_pool(seed, members, slots, **options):
    pool = PoolSimulation(seed, members, slots, **options)
    for name in pool.nodes:
        pool.start_process(name)
    pool.run(30)
    assert_settled(pool)
    return pool


def assert_one_holder_for_each_slot(pool, nodes):
    holders = sorted((holder for node in nodes for holder in node.process.holders.values()), key=lambda h: h.index)
    assert [holder.index for holder in holders] == list(range(pool.slots))
    assert all(holder.is_ready and holder.stop_reason is None for holder in holders)
    for node in nodes:
        assert pool.owners_seen_by(node) == [holder.epoch for holder in holders]


def assert_settled(pool):
    nodes = pool.working_nodes()
    assert_one_holder_for_each_slot(pool, nodes)
    loads = {node: len(node.process.holders) for node in nodes}
    with_room = [load for node, load in loads.items() if load < node.room and not node.is_draining]
    if with_room:
        assert max(loads.values()) <= min(with_room) + 1
        assert not any(load for node, load in loads.items() if node.is_draining)


def stopped(holders):
    return [holder for holder in holders if holder.stop_reason or holder.ended_at]


def choose_minority(pool):
    return pool.rng.sample(list(pool.nodes), pool.rng.randint(1, max(1, (len(pool.nodes) - 1) // 2)))


@SIZES
def test_each_slot_has_one_holder_once_random_faults_end(seed, members, slots):
    pool = settled_pool(seed, members, slots, limited_room=seed % 3 == 1, clock_error_s=3600 * (seed % 2))
    faults = [
        *(pool.cut_power, pool.boot, pool.kill_process, pool.start_process, pool.freeze, pool.thaw, pool.drain),
        lambda name: pool.drain(name, is_draining=False),
        lambda _: pool.partition(*choose_minority(pool)),
        lambda _: pool.partition(),
    ]
    for _ in range(20):
        pool.rng.choice(faults)(pool.rng.choice(list(pool.nodes)))
        pool.run(pool.rng.choice([0, 0.1, 1, 4, 12]))

    pool.partition()
    for name in pool.nodes:
        pool.thaw(name)
        pool.drain(name, is_draining=False)
        pool.start_process(name)
        pool.boot(name)
    pool.run(90)
    assert_settled(pool)
    holders = pool.holders()
    pool.run(30)
    assert not stopped(holders)
    assert len({holder.epoch for holder in pool.history}) == len(pool.history)


@SIZES
@pytest.mark.parametrize("fault", ["cut_power", "kill_process", "drain", "freeze"])
def test_a_failure_moves_no_healthy_slot(seed, members, slots, fault):
    pool = settled_pool(seed, members, slots, clock_error_s=3600 * (seed % 2))
    victims = choose_minority(pool)
    healthy = [holder for holder in pool.holders() if holder.node not in victims]
    for name in victims:
        getattr(pool, fault)(name)
    # Each frozen member that has no slot can hold up a vacancy for one turn.
    pool.run(60 + 5 * len(victims))
    assert_settled(pool)
    assert not stopped(healthy)


@SIZES
def test_each_side_of_a_partition_hosts_every_slot_and_the_majority_keeps_its_holders(seed, members, slots):
    pool = settled_pool(seed, max(3, members), slots, clock_error_s=3600)
    side = choose_minority(pool)
    healthy = [holder for holder in pool.holders() if holder.node not in side]
    pool.partition(*side)
    pool.run(40)
    for is_inside in (True, False):
        assert_one_holder_for_each_slot(
            pool, [node for node in pool.working_nodes() if (node.name in side) == is_inside]
        )
    assert not stopped(healthy)

    majority = [holder for holder in pool.holders() if holder.node not in side]
    minority = [holder for holder in pool.holders() if holder.node in side]
    pool.partition()
    pool.run(40)
    assert_settled(pool)
    assert stopped(minority) == minority
    assert {holder.stop_reason for holder in stopped(majority)} <= {"it moves to a member with fewer slots"}


@SIZES
def test_a_member_that_boots_while_cut_off_displaces_no_holder(seed, members, slots):
    pool = settled_pool(seed, max(3, members), slots)
    pool.cut_power("n0")
    pool.run(20)
    pool.partition("n0")
    pool.boot("n0")
    pool.run(20)
    newcomers = list(pool.nodes["n0"].process.holders.values())
    assert len(newcomers) == slots
    pool.partition()
    pool.run(10)
    assert stopped(newcomers) == newcomers


def test_a_holder_from_a_cold_start_is_not_displaced_by_a_later_minority():
    pool = PoolSimulation(0, members=3, slots=1)
    for name in pool.nodes:
        pool.cut_power(name)
    pool.boot("n0")
    pool.run(20)
    [first] = pool.holders()
    pool.boot("n1")
    pool.run(30)
    pool.partition("n2")
    pool.boot("n2")
    pool.run(20)
    pool.partition()
    pool.run(10)
    assert pool.holders() == [first]


@pytest.mark.parametrize("seed", range(3))
def test_32_slots_go_from_one_member_to_three_in_21_moves_one_at_a_time(seed):
    pool = PoolSimulation(seed, members=3, slots=32)
    pool.start_process("n0")
    pool.run(5)
    pool.start_process("n1")
    pool.start_process("n2")
    pool.run(60)
    assert_settled(pool)
    moved, successors = sorted(stopped(pool.history), key=lambda holder: holder.ended_at), pool.history[32:]
    assert len(moved) == len(successors) == 21
    assert [holder.index for holder in moved] == [holder.index for holder in successors]
    times = [time for old, new in zip(moved, successors, strict=True) for time in (old.ended_at, new.began_at)]
    assert all(earlier < later for earlier, later in itertools.pairwise(times))


def test_a_drained_slot_stays_while_nobody_has_room():
    pool = settled_pool(0, members=1, slots=2)
    pool.drain("n0")
    pool.run(60)
    assert len(pool.history) == 2
    assert not stopped(pool.history)


def test_no_slot_moves_to_a_member_that_froze_without_a_slot():
    pool = PoolSimulation(0, members=2, slots=4)
    pool.start_process("n1")
    pool.run(0.1)
    assert pool.nodes["n1"].process.offer[ROOM]
    pool.freeze("n1")
    pool.start_process("n0")
    pool.run(300)
    assert_settled(pool)
    assert not stopped(pool.history)


def test_a_slot_whose_member_froze_while_starting_is_replaced():
    pool = PoolSimulation(0, members=2, slots=1)
    pool.start_process("n0")
    while not pool.history:
        pool.run(0.001)
    pool.freeze("n0")
    pool.start_process("n1")
    pool.run(START_LIMIT_SECONDS + 5)
    assert_settled(pool)


def test_a_member_whose_run_always_fails_seldom_disturbs_a_healthy_slot():
    pool = PoolSimulation(0, members=2, slots=4)
    pool.start_process("n0")
    pool.run(5)
    pool.start_process("n1", fails=True)
    pool.run(3600)
    assert len(pool.holders()) == 4
    assert len([holder for holder in pool.history if holder.node == "n1"]) < 20
