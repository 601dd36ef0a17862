"""Supervisors under seeded deaths, partitions, restarts, drains, overload and updates."""

from functools import partial
from itertools import pairwise
from random import Random

import pytest
from sim_supervision import FAULTS, World, random_faults

SEEDS = [range(60), pytest.param(range(60, 1000), marks=pytest.mark.big)]


def settled(seed, **how):
    world = World(seed, **how)
    world.run(10 + how.get("load_seconds", (0, 5))[1])
    world.fewest_serving = world.count
    assert len(world.ready()) == world.count, story(seed, world)
    return world


def story(seed, world):
    return "\n".join([f"seed {seed}", *world.log])


def any_cluster(seed):
    chance = Random(seed)
    slots = [chance.randint(1, 3) for _ in range(chance.randint(4, 7))]
    count = chance.randint(1, min(5, sum(slots)))
    return {"slots": slots, "count": count, "supervisors": chance.randint(1, 3), "has_old_queue": seed % 4 == 3}


@pytest.mark.parametrize("seeds", SEEDS)
def test_replica_count_recovers_after_random_faults_and_only_surplus_workers_are_stopped(seeds):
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
def test_agents_that_restart_within_10_s_cause_no_worker_starts_or_stops(seeds):
    for seed in seeds[::3]:
        world = settled(seed, **any_cluster(seed))
        before = len(world.starts), len(world.ended)
        for _ in range(5):
            for machine in world.chance.sample(world.machines, world.chance.randint(1, len(world.machines))):
                world.restart_agent(machine, world.chance.uniform(0.3, 9.5))
            world.run(world.chance.uniform(10.5, 15))
        assert (len(world.starts), len(world.ended)) == before, story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_supervisors_launched_together_start_no_extra_workers_and_spread_them_evenly(seed):
    world = settled(seed, supervisors=3, count=8, slots=[4] * 4)
    assert (len(world.starts), set(world.spread().values())) == (8, {2}), story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_each_side_of_a_partition_runs_all_replicas_and_the_surplus_stops_after_healing(seed):
    world = settled(seed)
    world.split({"n0", "n2", "n4"})
    world.run(20)
    assert [sum(int(name[1]) % 2 == side for name in world.ready()) for side in (0, 1)] == [3, 3], story(seed, world)
    world.split(())
    world.run(8)
    assert (len(world.running()), len(world.spread()), len(world.ended)) == (3, 3, 3), story(seed, world)


@pytest.mark.parametrize("seed", range(5))
def test_node_drain_never_reduces_the_number_of_serving_workers(seed):
    world = settled(seed)
    drained = next(machine for machine in world.machines if machine.processes)
    world.drain(drained)
    for _ in range(60):
        world.run(0.25)
        assert len(world.ready()) + sum(not each.is_withdrawn for each in drained.processes) >= 3, story(seed, world)
    assert (drained.processes, len(world.ready())) == ([], 3), story(seed, world)


def test_command_that_fails_on_all_100_nodes_is_retried_with_backoff():
    world = World(0, slots=[1] * 100, supervisors=1)
    for machine in world.machines:
        machine.is_broken = True
    world.run(300)
    assert 10 < len(world.starts) < 40


def test_worker_queues_for_a_busy_node_when_the_only_free_node_is_broken():
    world = World(0, slots=[1, 1], count=1, supervisors=1)
    broken, busy = world.machines
    broken.is_broken = busy.is_taken = True
    world.run(100)
    assert [node for _, _, node in world.starts].count(None) == 1
    busy.is_taken = False
    world.run(7)
    assert world.ready() == ["n1"], story(0, world)


def small_cluster(seed):
    """One to four nodes, often without spare room, whose workers load and drain slowly."""
    chance = Random(seed)
    slots = [chance.randint(1, 2) for _ in range(chance.randint(1, 4))]
    times = {"load_seconds": chance.choice(((1, 5), (20, 50))), "drain_seconds": chance.choice((1.5, 40))}
    return {"slots": slots, "count": chance.randint(1, min(3, sum(slots))), "supervisors": chance.randint(1, 3)} | times


def run_until_quiet(world):
    for _ in range(20):
        before = len(world.log)
        world.run(100)  # a drain and the loading after it pass without a line
        if len(world.log) == before:
            return
    pytest.fail(story("never quiet", world))


@pytest.mark.parametrize("seeds", SEEDS)
def test_only_surplus_workers_are_stopped_under_overload_and_competing_jobs(seeds):
    for seed in seeds[::2]:
        world = settled(seed, **small_cluster(seed))
        random_faults(world, 8, (*FAULTS, "overload", "overload", "broken", "compete", "compete"))
        run_until_quiet(world)
        assert len(world.ready()) == len(world.running()) == world.count, story(seed, world)
        assert not world.wrong_ends, story(seed, world)


@pytest.mark.parametrize("seeds", SEEDS)
def test_rolling_updates_under_faults_converge_on_the_latest_revision(seeds):
    given_up = 0
    for seed in seeds:
        world = settled(seed, **small_cluster(seed))
        random_faults(world, 8, (*FAULTS, *["update"] * 4))
        run_until_quiet(world)
        lines = [machine.lines[-1] for machine in world.machines if machine.supervises]
        latest, _ = max(lines, key=lambda line: line[1].rank if line[1] else (0, ""))
        assert world.digests() == [latest.digest] * world.count, story(seed, world)
        assert (len(world.ready()), world.wrong_ends, world.stale_starts) == (world.count, [], []), story(seed, world)
        given_up += len(world.given_up)
    assert given_up > len(seeds) / 10


@pytest.mark.parametrize("seeds", SEEDS)
def test_overlapping_rolling_updates_make_at_most_one_worker_unavailable(seeds):
    for seed in seeds[::2]:
        world = settled(seed, **small_cluster(seed))
        random_faults(world, 4, ["update"])
        run_until_quiet(world)
        assert world.fewest_serving >= world.count - 1, story(seed, world)
        assert (len(world.ready()), len(set(world.digests()))) == (world.count, 1), story(seed, world)


@pytest.mark.parametrize(("digest", "kept"), [("second", "second"), ("broken", "first")])
def test_rolling_update_with_spare_capacity_keeps_all_replicas_serving(digest, kept):
    world = settled(0, slots=[1] * 4, drain_seconds=40)
    world.install(world.machines[1], digest)
    run_until_quiet(world)
    assert (world.fewest_serving, world.digests()) == (3, [kept] * 3), story(0, world)


def test_overload_longer_than_the_health_timeout_replaces_only_one_worker():
    world = settled(0, slots=[1] * 3, load_seconds=(100, 120))
    world.overload(world.listed(), 200)
    world.run(400)
    assert (len(world.ended), len(world.ready())) == (1, 3), story(0, world)


def test_supervisor_replaces_time_limited_workers_without_downtime_using_one_spare_slot():
    world = settled(0, slots=[2, 2], limit=100)
    world.run(500)
    assert (world.fewest_serving, len(world.ended) > 10) == (3, True), story(0, world)


def test_surviving_machine_runs_both_workers_after_the_other_machine_loses_power():
    world = settled(0, slots=[2, 2], count=2)
    world.power_off(world.machines[0])
    world.run(25)
    assert world.ready() == ["n1", "n1"], story(0, world)


@pytest.mark.parametrize("seeds", SEEDS)
def test_no_supervisor_starts_a_worker_from_before_a_restart_that_it_sees(seeds):
    for seed in seeds[::4]:
        world = settled(seed, **any_cluster(seed) | {"supervisors": 3})
        random_faults(world, 8, (*FAULTS, "restart", "restart", "restart"))
        run_until_quiet(world)
        assert (len(world.ready()), world.wrong_ends, world.stale_starts) == (world.count, [], []), story(seed, world)


def booted(seed):
    """Returns two to five unequal nodes, which have booted in any order. Those with a GPU are often late."""
    chance = Random(seed)
    slots = [chance.randint(1, 3) for _ in range(chance.randint(2, 5))]
    without_gpu = chance.sample(range(len(slots)), chance.randint(1, len(slots) - 1))
    how = {"count": chance.randint(1, 3), "supervisors": chance.randint(1, 3), "without_gpu": without_gpu}
    world = World(seed, slots=slots, load_seconds=chance.choice(((1, 5), (20, 50))), is_off=True, **how)
    for machine in world.machines:
        world.after(chance.uniform(0, 60 if machine.has_gpu else 20), partial(world.power_on, machine))
    world.run(60)
    return world


def gpu_nodes(world):
    return [machine for machine in world.machines if machine.has_gpu]


def assert_no_gpu_is_left_idle(seed, world):
    assert not (world.on_cpu() and any(machine.free for machine in gpu_nodes(world))), story(seed, world)
    assert not world.wrong_ends, story(seed, world)
    assert {node for _, node in world.moves} <= {machine.name for machine in gpu_nodes(world)}


@pytest.mark.parametrize("seeds", SEEDS)
def test_workers_migrate_to_free_gpus_without_downtime_in_any_boot_order(seeds):
    moves = 0
    for seed in seeds[::4]:
        world = booted(seed)
        on_cpu, most = len(world.on_cpu()) + len(world.moves), 0
        for _ in range(1000):
            world.run(0.25)
            most = max(most, min(world.count, len(world.serving())))
            assert most <= len(world.serving()), story(seed, world)
        assert_no_gpu_is_left_idle(seed, world)
        assert len(world.moves) <= min(on_cpu, world.count), story(seed, world)
        moves += len(world.moves)
    assert moves > len(seeds) / 20


@pytest.mark.parametrize("seeds", SEEDS)
def test_flapping_gpu_node_causes_a_bounded_number_of_worker_migrations(seeds):
    for seed in seeds[::8]:
        world, returns = booted(seed), 3
        fickle = world.chance.choice(gpu_nodes(world))
        for _ in range(returns):
            world.power_off(fickle)
            world.run(world.chance.uniform(1, 40))
            world.power_on(fickle)
            world.run(world.chance.uniform(1, 70))
            random_faults(world, 1, (*FAULTS, "compete", "broken"))
        world.run(200)
        run_until_quiet(world)
        assert_no_gpu_is_left_idle(seed, world)
        assert len(world.running()) <= world.count, story(seed, world)
        assert len(world.moves) <= (1 + 2 * returns) * world.count, story(seed, world)


def test_migration_backs_off_from_a_failing_gpu_and_skips_a_gpu_with_waiting_jobs():
    world = World(0, slots=[1] * 3, count=1, without_gpu=[0], is_off=True)
    desk, broken, awaited = world.machines
    broken.is_broken = awaited.has_waiters = True
    world.power_on(desk)
    world.run(20)
    for machine in (broken, awaited):
        world.power_on(machine)
    world.fewest_serving = 1
    world.run(1100)
    pauses = [int(later - earlier) // 30 for (earlier, _), (later, _) in pairwise(world.moves)]
    assert (pauses, {node for _, node in world.moves}) == ([2, 4, 8, 16], {"n1"}), story(0, world)
    awaited.has_waiters = False
    world.run(60)
    assert (world.ready(), world.fewest_serving) == (["n2"], 1), story(0, world)


@pytest.mark.parametrize("seeds", SEEDS)
def test_event_driven_supervisor_makes_the_same_decisions_as_a_polling_supervisor(seeds):
    for seed in seeds[::11]:
        cluster = any_cluster(seed) | {"without_gpu": range(seed % 4)}
        sleeping, polling = worlds = [World(seed, sleeps=sleeps, **cluster) for sleeps in (True, False)]
        for world in worlds:
            world.run(20)
            random_faults(world, 8, (*FAULTS, "overload", "broken", "compete", "update"))
            world.run(60)
        assert sleeping.log == polling.log, seed
        assert sleeping.looks < polling.looks
