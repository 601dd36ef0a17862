"""Commands and actors on seeded clusters of cards, small APUs and graphics."""

from random import Random

import pytest
from shoal.agent.supervision.core.node_failures import FAILURE_EXPIRY_SECONDS
from shoal.capabilities.values.speeds import NodeGpu
from sim_actors import ActorWorld
from sim_modes import ModesWorld
from sim_supervision import FAULTS, STEP, World, random_faults

SEEDS = [range(10), pytest.param(range(10, 100), marks=pytest.mark.big)]
FAST, APU, GRAPHICS = NodeGpu
SOUND, BROKEN = ("good", "restart"), ("broken", "hanging", "on-fast")


def mixed_world(seed):
    """One or two nodes with cards, and up to three with small GPUs. Odd seeds have actors."""
    chance = Random(f"gpus {seed}")
    gpus = [FAST] * chance.randint(1, 2) + chance.choices((APU, GRAPHICS), k=chance.randint(1, 3))
    chance.shuffle(gpus)
    slots = [chance.randint(1, 2) for _ in gpus]
    how = {"gpus": gpus, "slots": slots, "count": chance.randint(1, min(3, sum(slots)))}
    how |= {"load_seconds": chance.choice(((1, 5), (20, 40))), "drain_seconds": chance.choice((1.5, 40))}
    how["supervisors"] = chance.randint(1, 3)
    world = ActorWorld(seed, stop_first=seed % 4 == 3, **how) if seed % 2 else World(seed, **how)
    world.log.append(f"seed {seed}: {how}")
    world.run(60)
    world.fewest_serving = world.count
    return world


def story(world):
    return "\n".join(world.log)


def settle(world):
    for _ in range(20):
        before = len(world.log)
        world.run(90)
        if len(world.log) == before:
            return
    pytest.fail(f"never quiet\n{story(world)}")


def loads(world, gpu):
    return [len(machine.processes) for machine in world.machines if machine.gpu is gpu]


def has_fallback(world):
    free = [len(machine.processes) for machine in world.machines if machine.gpu is FAST and machine.free]
    return bool(free) and (any(loads(world, GRAPHICS)) or any(load > min(free) for load in loads(world, APU)))


def crowding(world):
    return sum(load**2 for load in world.spread().values())


@pytest.mark.parametrize("seeds", SEEDS)
def test_command_workers_move_back_to_fast_gpus_after_faults_while_actors_stay_put(seeds):
    moves = 0
    for seed in seeds:
        world = mixed_world(seed)
        for switch in (world.power_off, world.power_on):
            for card in (machine for machine in world.machines if machine.gpu is FAST):
                switch(card)
            world.run(25)
            random_faults(world, 4, (*FAULTS, "compete", "broken", "update"))
        settle(world)
        world.fewest_serving = world.count
        if world.is_command and has_fallback(world):
            world.now += FAILURE_EXPIRY_SECONDS  # all is quiet, so the steps can be skipped
            settle(world)
        assert not (has_fallback(world) if world.is_command else world.moves), story(world)
        assert len(world.ready()) == len(world.running()) == world.fewest_serving == world.count, story(world)
        assert not (world.is_command and world.wrong_ends), story(world)
        moves += len(world.moves)
    assert moves > len(seeds) / 10


@pytest.mark.parametrize("seeds", SEEDS)
def test_worker_migrations_when_fast_gpus_return_are_bounded_and_keep_all_replicas_serving(seeds):
    moves = 0
    for seed in seeds:
        world = mixed_world(seed)
        cards = [machine for machine in world.machines if machine.gpu is FAST]
        for machine in cards:
            world.drain(machine)
        settle(world)
        for machine in cards:
            machine.draining = False
        world.fewest_serving, before = world.count, world.listed()
        settle(world)
        assert not has_fallback(world) if world.is_command else world.listed() == before, story(world)
        assert len(world.moves) <= world.count == world.fewest_serving, story(world)
        moves += len(world.moves)
    assert moves > len(seeds) / 10


@pytest.mark.parametrize("seeds", [*SEEDS, pytest.param([134], id="a queued start while a small APU drains")])
def test_rolling_update_keeps_workers_on_fast_gpus_with_at_most_one_unavailable(seeds):
    for seed in seeds:
        world = mixed_world(seed)
        for each in world.machines:
            each.has_waiters = True  # so that no move hides a loss
        for step, kind in enumerate(world.chance.choices(SOUND * 2 + BROKEN, k=3)):
            fast, apus, crowded = sum(loads(world, FAST)), sum(loads(world, APU)), crowding(world)
            old = world.digests()[0]
            new = old if kind == "restart" else f"{kind}{step}"
            machine = world.chance.choice([each for each in world.machines if each.supervises])
            world.install(machine, new, restart=kind == "restart")
            settle(world)
            spread = max(0, sum(loads(world, APU)) - apus) if crowding(world) < crowded else 0
            assert sum(loads(world, FAST)) + spread >= fast, story(world)
            assert world.digests() == [new if kind in SOUND else old] * world.count, story(world)
        assert world.fewest_serving >= world.count - 1, story(world)


@pytest.mark.parametrize("small", [APU, GRAPHICS])
def test_rolling_update_succeeds_when_the_replacement_needs_the_old_workers_gpu(small):
    world = World(0, slots=[1, 1], gpus=[FAST, small], count=1)
    world.run(30)
    world.install(world.machines[1], "on-small")
    settle(world)
    assert (world.ready(), world.digests()) == (["n0"], ["on-small"]), story(world)


@pytest.mark.parametrize("seeds", SEEDS)
def test_services_in_every_mode_recover_from_faults_in_clusters_with_small_gpus(seeds):
    for seed in seeds[::2]:
        world = ModesWorld(seed, gpus=Random(seed).choices((FAST, FAST, APU, GRAPHICS), k=4))
        world.log.append(f"seed {seed}")
        world.run(30)
        world.run_faults(6)
        until = world.now + 2 * FAILURE_EXPIRY_SECONDS
        while world.what_is_amiss() and world.now < until:
            world.run(STEP)
        assert (world.what_is_amiss(), world.violations) == ("", []), story(world)
