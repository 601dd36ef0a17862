"""Supervisors and job queues of different releases. Only since 0.14 does a queue tell which claim a start has."""

import subprocess
import sys

import pytest
import scene
from installation import Installation
from releases import TODAY, python
from shoal.agent import __version__

from tests.system.conftest import PATIENCE, wait_until

RELEASE_0_12 = "b95652a1"
RELEASE_0_13 = "19242b72"
SERVER = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]
TWO_WORKERS = f"""
from shoal.agent import supervise
with supervise("web", count=2, command={SERVER}, cpus=0.1) as supervisor:
    supervisor.wait({PATIENCE})
"""


@pytest.fixture
def site(directory):
    return Installation(directory)


@pytest.fixture
def agent_with(agents, directory, site):
    """Installs a release and starts its agent. Ends all jobs after the test."""

    def agent_with(release):
        site.install(release)
        started.extend(scene.start(agents, directory, box=(release, scene.PLAIN)))
        site.variables["SHOAL_API_SOCKET"] = str(started[0].socket)
        return started[0]

    started = []
    yield agent_with
    if started:
        site.shoal(started[0], "cancel", "--all")
        wait_until(lambda: not started[0].call("claims", {"all": True})["claims"], "the end of all jobs")


def start_queue(site, agent, directory):
    """Starts a queue that stays: it has a job, and a newer client without the ssh agent does not replace it."""
    site.shoal(agent, "submit", "--cpus", "0.1", "--", "sleep", "600", SSH_AUTH_SOCK=str(directory))


def states(agent):
    return [row["state"] for row in agent.call("workers", {"name": "web"})["workers"]]


@pytest.mark.long
def test_current_supervisor_starts_workers_through_a_running_job_queue_of_release_0_13(agent_with, site, directory):
    agent = agent_with(RELEASE_0_13)
    start_queue(site, agent, directory)
    subprocess.run([*python(TODAY), "-c", TWO_WORKERS], env=site.variables, cwd=directory, check=True)
    assert (states(agent), site.queue_release(agent)) == (["ready"] * 2, "0.13.0")


@pytest.mark.big
@pytest.mark.parametrize("has_new_queue", [False, True], ids=["own queue", "new queue"])
@pytest.mark.parametrize("release", [RELEASE_0_12, RELEASE_0_13])
def test_older_supervisor_starts_workers_right_after_its_agent_is_upgraded(
    agent_with, site, directory, release, has_new_queue
):
    agent = agent_with(release)
    site.install(TODAY)
    agent.stop()
    agent.of_release(TODAY).start().ready()
    if has_new_queue:
        start_queue(site, agent, directory)
    subprocess.run([*python(release), "-c", TWO_WORKERS], env=site.variables, cwd=directory, check=True)
    assert (states(agent), site.queue_release(agent) == __version__) == (["ready"] * 2, has_new_queue)
