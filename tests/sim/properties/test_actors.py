"""Supervised actors under seeded load times, failed and killed loads, long messages and grace periods."""

from random import Random

import pytest
from sim_actors import ActorWorld
from sim_supervision import FAULTS, random_faults

SEEDS = [range(8), pytest.param(range(8, 100), marks=pytest.mark.big)]


def serving_actors(seed, *, stop_first):
    """Returns a world of one to four nodes, and the longest load in it."""
    chance = Random(seed)
    slots, longest = [chance.randint(1, 2) for _ in range(chance.randint(1, 4))], chance.choice((5, 45, 120))
    how = {"count": chance.randint(1, min(3, sum(slots))), "supervisors": chance.randint(1, 3)}
    times = {"load_seconds": (0, longest), "drain_seconds": chance.choice((1.5, 20, 50))}
    world = ActorWorld(seed, stop_first=stop_first, slots=slots, **how, **times)
    world.log.append(f"seed {seed}: {slots} {how} {times}")
    world.run(longest + 20)
    assert len(world.ready()) == len(world.starts) == world.count, story(world)
    world.fewest_serving = world.count
    return world, longest


def story(world):
    return "\n".join([*world.log, f"{world.now:7.2f} END"])


def faults_of_actors(world):
    return world.fail_load, world.kill_load, world.long_message, world.cancel


def assert_recovery(world, longest_load):
    world.outlast_troubles()
    backoff = min(60, 2**world.failed_loads)
    world.run(longest_load + backoff + 30)
    assert len(world.ready()) >= world.count, story(world)
    starts = len(world.starts)
    world.run(90)
    assert (len(world.starts), len(world.ready())) == (starts, world.count), story(world)
    assert len(world.running()) == world.count, story(world)
    assert not world.silenced, story(world)


@pytest.mark.parametrize("stop_first", [False, True])
@pytest.mark.parametrize("seeds", SEEDS)
def test_actors_recover_within_their_startup_time_after_the_last_fault(seeds, stop_first):
    failed_loads = 0
    for seed in seeds:
        world, longest = serving_actors(seed, stop_first=stop_first)
        random_faults(world, 12, (*FAULTS, *faults_of_actors(world) * 3))
        assert_recovery(world, longest)
        failed_loads += world.failed_loads
    assert failed_loads >= len(seeds) / 2


@pytest.mark.parametrize("seeds", SEEDS)
def test_stop_before_start_mode_never_holds_more_claims_than_the_replica_count(seeds):
    for seed in seeds:
        world, longest = serving_actors(seed, stop_first=True)
        random_faults(world, 12, ("drain", "drain", "supervisor", "compete", "worker", *faults_of_actors(world)))
        assert_recovery(world, longest)
        assert world.most_claims == world.count, story(world)


@pytest.mark.parametrize(("digest", "kept"), [("second", "second"), ("broken", "first")])
@pytest.mark.parametrize("seeds", SEEDS)
def test_update_in_stop_before_start_mode_replaces_one_actor_at_a_time(seeds, digest, kept):
    for seed in seeds[::2]:
        world, longest = serving_actors(seed, stop_first=True)
        world.install(world.machines[0], digest)
        world.run(world.count * (longest + 70) + 30)
        assert (world.digests(), len(world.ready())) == ([kept] * world.count, world.count), story(world)
        assert (world.most_claims, world.fewest_serving) == (world.count, world.count - 1), story(world)


@pytest.mark.parametrize("stop_first", [False, True])
@pytest.mark.parametrize("seeds", SEEDS)
def test_rolling_update_does_not_stop_a_new_actor_that_is_busy_with_a_long_message(seeds, stop_first):
    for seed in seeds[::2]:
        world, longest = serving_actors(seed, stop_first=stop_first)
        world.install(world.machines[0], "second")
        for _ in range(4):
            world.run(world.chance.uniform(0, longest + 20))
            world.long_message()
        world.outlast_troubles()
        world.run(world.count * (longest + 70))
        assert (world.digests(), world.silenced) == (["second"] * world.count, []), story(world)


@pytest.mark.parametrize("is_broken", [False, True])
def test_actor_in_stop_before_start_mode_holds_only_one_claim_while_migrating_to_a_gpu(is_broken):
    world = ActorWorld(0, stop_first=True, slots=[1, 1], count=1, without_gpu=[0], is_off=True)
    desk, gpu = world.machines
    world.power_on(desk)
    world.run(60)
    gpu.is_broken = is_broken
    world.power_on(gpu)
    world.run(80)
    assert (world.ready(), world.most_claims, len(world.ended)) == (["n0" if is_broken else "n1"], 1, 1), story(world)
