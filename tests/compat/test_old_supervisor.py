"""A program supervises commands with the library of its own environment, and the machine's agent is newer."""

import json
import subprocess

import scene
from installation import Installation
from releases import TODAY, python

from tests.system.conftest import PATIENCE, wait_until

# The last release whose queue logs in again for a runner that it has only just started.
RENEWS_IN_VAIN = "b95652a1"
# Argument: the seconds to wait.
PROGRAM = """
import sys
from shoal.agent import supervise
server = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]
with supervise("web", count=2, command=server, cpus=0.1) as supervisor:
    supervisor.wait(float(sys.argv[1]))
"""


def test_an_older_supervisor_gets_both_workers_on_its_own_node(agents, directory):
    site = Installation(directory)
    site.install(RENEWS_IN_VAIN)
    (desk,) = scene.start(agents, directory, desk=(TODAY, scene.PLAIN))
    program = [*python(RENEWS_IN_VAIN), "-c", PROGRAM, str(PATIENCE)]
    try:
        subprocess.run(program, env=site.variables | {"SHOAL_API_SOCKET": str(desk.socket)}, cwd=directory, check=True)
        jobs = json.loads(site.shoal(desk, "jobs", "--all", "-o", "json"))["jobs"]
        assert [job["state"] for job in jobs].count("running") == 2
    finally:
        site.shoal(desk, "cancel", "--all")
        wait_until(lambda: not desk.call("claims", {})["claims"], "the end of the workers")
