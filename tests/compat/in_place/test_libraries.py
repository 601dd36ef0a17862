"""A program of the last release goes on when it first uses a part of the library after an upgrade in place.

Such a program runs modules of both releases. It breaks if a late module needs a new name from one that is loaded.
"""

import itertools
import subprocess
import sys
from pathlib import Path

import pytest
from installation import Installation
from releases import RELEASES, TODAY

from tests.system.conftest import PATIENCE

PROGRAM = Path(__file__).with_name("library_program.py")
PARTS = ("client", "aio", "replica", "thread", "placement")


@pytest.fixture
def upgraded_between(agent_of, directory):
    """Runs steps of the program, with an upgrade after the first. Returns what the program prints after the upgrade."""

    def run(*steps):
        site = Installation(directory)
        site.install(RELEASES[-1])
        line = [*site.command[:2], sys.executable, PROGRAM, agent_of(TODAY).socket, *steps]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(line, env=site.variables, cwd=directory, **pipes) as program:
            try:
                assert program.stdout.readline() == "waiting for the upgrade\n"
                site.install(TODAY)
                return program.communicate("\n", 3 * PATIENCE)[0]
            finally:
                program.kill()

    return run


@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(PARTS, 2)))
def test_a_part_loads_beside_an_old_part_that_is_in_use(upgraded_between, old, new):
    assert upgraded_between(f"use_{old}", f"use_{new}", f"use_{old}") == "done\n"


@pytest.mark.parametrize("old", PARTS)
def test_an_old_part_that_was_only_opened_makes_its_first_calls(upgraded_between, old):
    assert upgraded_between(f"open_{old}", f"use_{old}", *(f"use_{part}" for part in PARTS)) == "done\n"


@pytest.mark.parametrize("old", ["client", "aio"])
def test_supervisors_and_an_async_replica_load_into_an_old_program(upgraded_between, old):
    assert upgraded_between(f"use_{old}", "use_aio_replica_and_supervisor", "use_supervisor") == "done\n"
