"""The promises that hold in every mode of a service, under random faults. `-m big` runs the rest of 100 seeds."""

import pytest
from sim_modes import ModesWorld

QUICK = range(6)
SEEDS = [pytest.param(seed, marks=() if seed in QUICK else pytest.mark.big) for seed in range(100)]
RECOVERY_SECONDS = 40 * 60
# Seconds for which a recovery must last. That is longer than the idle time, and than the life of a crashing worker.
CALM_SECONDS = 120


@pytest.mark.parametrize("seed", SEEDS)
def test_service_in_every_mode_keeps_its_invariants_and_recovers_from_random_faults(seed):
    world = ModesWorld(seed)
    world.run(30)
    world.run_faults(12)
    if len(world.gpu_machines) > world.count and seed % 2:  # one node stays without the model's file
        world.chance.choice(world.gpu_machines).is_broken = True

    last_fault = calm_since = world.now
    while world.now < calm_since + CALM_SECONDS and not world.violations:
        world.run(1)
        if amiss := world.what_is_amiss():
            calm_since = world.now
            assert world.now < last_fault + RECOVERY_SECONDS, "\n".join([amiss, *world.log])
    assert not world.violations, "\n".join([world.violations[0], *world.log])
