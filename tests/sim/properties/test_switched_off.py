"""Seeded histories of machines that are switched off and on. A failing test prints its history."""

import random

import pytest
from sim_machines import simulate
from sim_owner import Owner


@pytest.mark.parametrize(
    "seed", [*range(25), *(pytest.param(each, marks=pytest.mark.big) for each in range(5000, 5500))]
)
def test_machines_rejoin_or_report_a_lockout_after_random_power_cycles(seed):
    simulate(lambda lab: Owner(lab, random.Random(f"owner {seed}")).live(), seed, has_key=seed % 5 != 4)
