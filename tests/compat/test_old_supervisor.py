"""A program supervises commands with the library of its own environment, and the agents are newer."""

import json
import shlex
import subprocess

import pytest
import scene
from installation import Installation
from releases import TODAY, python, unpacked

from tests.system.conftest import PATIENCE, wait_until

# The last release whose queue logs in again for a runner that it has only just started.
RENEWS_IN_VAIN = "b95652a1"
# The last release whose supervisor guesses which job a worker came from.
GUESSES = "19242b72"
# A replacement of ssh that counts its logins, each of which finds the older release.
SSH = """#!/bin/sh
echo login >>{logins}
while [ $# -gt 1 ]; do shift; done
exec env PYTHONPATH={release} sh -c "$1"
"""
# Arguments: the node, and the seconds to wait.
PROGRAM = """
import sys
from shoal.agent import supervise
server = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]
with supervise("web", count=2, command=server, cpus=0.1, node=sys.argv[1]) as supervisor:
    supervisor.wait(float(sys.argv[2]))
"""


@pytest.mark.parametrize(
    ("release", "node", "logins"),
    [
        (RENEWS_IN_VAIN, "desk", 0),
        pytest.param(RENEWS_IN_VAIN, "box", 1, marks=pytest.mark.long),
        pytest.param(GUESSES, "desk", 0, marks=pytest.mark.big),
        pytest.param(GUESSES, "box", 1, marks=pytest.mark.big),
    ],
)
def test_older_supervisor_starts_two_workers_on_one_node_of_the_current_release(
    agents, directory, release, node, logins
):
    site = Installation(directory)
    site.install(release)
    log = directory / "logins"
    log.touch()
    (directory / "ssh").write_text(
        SSH.format(logins=shlex.quote(str(log)), release=shlex.quote(str(unpacked(release))))
    )
    desk, _ = scene.start(agents, directory, desk=(TODAY, scene.PLAIN), box=(TODAY, scene.PLAIN))
    program = [*python(release), "-c", PROGRAM, node, str(PATIENCE)]
    try:
        subprocess.run(program, env=site.variables | {"SHOAL_API_SOCKET": str(desk.socket)}, cwd=directory, check=True)
        jobs = json.loads(site.shoal(desk, "jobs", "--all", "-o", "json"))["jobs"]
        assert [job["state"] for job in jobs].count("running") == 2
        assert log.read_text().count("login") == logins
    finally:
        site.shoal(desk, "cancel", "--all")
        wait_until(lambda: not desk.call("claims", {"all": True})["claims"], "the end of the workers")
