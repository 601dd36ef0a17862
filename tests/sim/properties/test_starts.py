"""Starts that overtake each other, and workers that return while starts wait. `-m big` runs 1000 episodes of each."""

from functools import partial
from random import Random

import pytest
from sim_supervision import World

QUICK = range(20)
SEEDS = [QUICK, pytest.param(range(1000), marks=pytest.mark.big)]
# Seconds within which a service must reach its count. A few slow starts in a row take that long.
PROMPT_SECONDS = 60


class PatientWorld(World):
    """Its start time is far longer than an episode, so no episode can be saved by it."""

    def _service(self, digest):
        self.start_seconds = 3600
        return super()._service(digest)


def reaches_count(world):
    for _ in range(PROMPT_SECONDS):
        world.run(1)
        if len(world.ready()) == world.count:
            return True
    return False


def stall(seed, **how):
    """Runs an episode with slow start functions, crashes, cuts and busy nodes. Returns its log if it has stalled."""
    chance = Random(seed)
    slots = [chance.randint(1, 4) for _ in range(chance.randint(3, 4))]
    count = chance.randint(2, sum(slots))
    world = PatientWorld(seed, slots=slots, count=count, supervisors=1, submit_seconds=chance.choice((1, 5, 10)), **how)
    for _ in range(2):
        if not reaches_count(world):
            return "\n".join([f"seed {seed}", *world.log])
        world.run(12)  # a worker that crashes before its proof would cause a backoff
        seconds = chance.uniform(8, 15)
        world.split({chance.choice(world.machines[1:]).name})
        world.after(seconds, partial(world.split, ()))
        for machine in chance.choices(world.machines, k=3):
            world.crash_worker(machine)
            if chance.random() < 0.5:
                world.compete(machine, seconds + 5)
        world.run(seconds + 5)
    return "" if reaches_count(world) else "\n".join([f"seed {seed}", *world.log])


def lost_turn(seed, **how):
    """Runs an episode in which workers return while a start is queued. Returns its log if the start is queued anew."""
    chance = Random(seed)
    slots = [1, *(chance.randint(1, 2) for _ in range(chance.randint(2, 3)))]
    world = PatientWorld(seed, slots=slots, count=sum(slots), supervisors=1, **how)
    busy, *others = world.machines
    busy.is_taken = True
    world.run(15)
    (queued,) = busy.starts
    world.split({chance.choice(others).name})
    world.run(chance.uniform(5, 15))
    world.split(())
    world.run(3)
    has_kept_turn = queued in busy.starts
    busy.is_taken = False
    return "" if has_kept_turn and reaches_count(world) else "\n".join([f"seed {seed}", *world.log])


@pytest.mark.parametrize("seeds", SEEDS)
def test_service_with_free_capacity_reaches_its_replica_count_without_a_start_timeout(seeds):
    for seed in seeds:
        log = stall(seed)
        assert not log, log


@pytest.mark.parametrize("seeds", SEEDS)
def test_queued_worker_start_keeps_its_queue_position_when_lost_workers_return(seeds):
    for seed in seeds:
        log = lost_turn(seed)
        assert not log, log


@pytest.mark.parametrize("episode", [stall, lost_turn])
def test_worker_start_race_scenarios_fail_with_the_old_job_queue(episode):
    assert any(episode(seed, has_old_queue=True) for seed in QUICK)
