"""Supervisors under seeded deaths, partitions, restarts and drains."""

from random import Random

import pytest
from sim_supervision import World, random_faults

SEEDS = [range(60), pytest.param(range(60, 1000), marks=pytest.mark.big)]


def settled(seed, **how):
    world = World(seed, **how)
    world.run(15)
    assert len(world.ready()) == world.count, story(seed, world)
    return world


def story(seed, world):
    return "\n".join([f"seed {seed}", *world.log])


def any_cluster(seed):
    chance = Random(seed)
    slots = [chance.randint(1, 3) for _ in range(chance.randint(4, 7))]
    return {"slots": slots, "count": chance.randint(1, min(5, sum(slots))), "supervisors": chance.randint(1, 3)}


@pytest.mark.parametrize("seeds", SEEDS)
def test_the_count_returns_after_any_faults_and_only_a_surplus_is_ended(seeds):
    ends = 0
    for seed in seeds:
        world = settled(seed, **any_cluster(seed))
        random_faults(world, 8)
        world.run(30)
        assert len(world.ready()) == len(world.running()) == world.count, story(seed, world)
        assert not world.wrong_ends, story(seed, world)
        before = len(world.starts), len(world.ended)
        world.run(40)
        assert (len(world.starts), len(world.ended)) == before, story(seed, world)
        ends += len(world.ended)
    assert ends > len(seeds) / 2, "the faults must cause surpluses"


@pytest.mark.parametrize("seeds", SEEDS)
def test_agents_that_restart_within_10_s_start_and_end_nothing(seeds):
    for seed in seeds[::3]:
        world = settled(seed, **any_cluster(seed))
        before = len(world.starts), len(world.ended)
        for _ in range(5):
            for machine in world.chance.sample(world.machines, world.chance.randint(1, len(world.machines))):
                world.restart_agent(machine, world.chance.uniform(0.3, 9.5))
            world.run(world.chance.uniform(10.5, 15))
        assert (len(world.starts), len(world.ended)) == before, story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_supervisors_that_begin_together_start_the_count_once_and_spread_it(seed):
    world = settled(seed, supervisors=3, count=8, slots=[4] * 4)
    assert (len(world.starts), set(world.spread().values())) == (8, {2}), story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_each_side_of_a_partition_keeps_the_count_and_the_heal_ends_the_surplus(seed):
    world = settled(seed)
    world.split({"n0", "n2", "n4"})
    world.run(20)
    assert [sum(int(name[1]) % 2 == side for name in world.ready()) for side in (0, 1)] == [3, 3], story(seed, world)
    world.split(())
    world.run(8)
    assert (len(world.running()), len(world.spread()), len(world.ended)) == (3, 3, 3), story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_a_drain_never_leaves_fewer_serving(seed):
    world = settled(seed)
    drained = next(machine for machine in world.machines if machine.processes)
    world.drain(drained)
    for _ in range(60):
        world.run(0.25)
        assert len(world.ready()) + sum(not each.is_withdrawn for each in drained.processes) >= 3, story(seed, world)
    assert (drained.processes, len(world.ready())) == ([], 3), story(seed, world)


def test_a_command_that_fails_everywhere_is_tried_seldom_also_in_a_large_cluster():
    world = World(0, slots=[1] * 100, supervisors=1)
    for machine in world.machines:
        machine.is_broken = True
    world.run(300)
    assert 10 < len(world.starts) < 40


def test_a_broken_node_with_room_does_not_keep_the_workers_from_a_busy_one():
    world = World(0, slots=[1, 1], count=1, supervisors=1)
    broken, busy = world.machines
    broken.is_broken = busy.is_taken = True
    world.run(100)
    assert [node for _, _, node in world.starts].count(None) == 1
    busy.is_taken = False
    world.run(7)
    assert world.ready() == ["n1"], story(0, world)
