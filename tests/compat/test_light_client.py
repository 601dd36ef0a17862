"""`Client` needs only msgpack, with an agent of any release (see `light_client.py`)."""

import subprocess

import pytest
import scene
from releases import RELEASES, TODAY, marks_of, python

from tests.system.conftest import PATIENCE, environment

AGENTS = [TODAY, RELEASES[0], *(pytest.param(release, marks=marks_of(release)) for release in RELEASES[1:])]


@pytest.mark.parametrize("release", AGENTS)
def test_client_works_with_msgpack_as_its_only_installed_dependency(agent_of, release):
    command = [*python(TODAY), scene.HERE / "light_client.py", agent_of(release).socket]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=3 * PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
