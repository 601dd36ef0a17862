"""Workers and their terms, where the queue, the runner or the supervisor is of an earlier release."""

import contextlib
import json
import socket
import subprocess
import sys
from urllib.request import urlopen

import pytest
import scene
from installation import Installation
from releases import RELEASES, TODAY, marks_of, python
from shoal.agent import __version__
from shoal.agent.jobs.claiming.agent_client import feature_filter_arguments
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch

from tests.system.conftest import PATIENCE, wait_until

WITH_WORKERS = RELEASES[4]
SERVER = ("--", sys.executable, "-Sm", "http.server", "-d", "empty", "--bind", "127.0.0.1", "{port}")


@pytest.fixture
def site(directory):
    (directory / "empty").mkdir()
    return Installation(directory)


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return str(free.getsockname()[1])


def handles(agent, name="web"):
    return [row["handle"] for row in agent.call("workers", {"name": name})["workers"] if row["state"] == "ready"]


@contextlib.contextmanager
def ending_all_jobs(site, agent):
    try:
        yield
    finally:
        print(site.shoal(agent, "jobs"))
        site.shoal(agent, "cancel", "--all")
        wait_until(lambda: not agent.call("claims", {"all": True})["claims"], "the end of all jobs")


@pytest.mark.parametrize("release", [pytest.param(each, marks=marks_of(each)) for each in RELEASES[4:]])
def test_supervised_worker_keeps_serving_through_an_in_place_upgrade(agents, directory, site, port, release):
    site.install(release)
    (agent,) = scene.start(agents, directory, box=(release, scene.GPU_BOX))
    line = [*site.command, "--socket", agent.socket, "supervise", "web", "--count", "1", "--gpus", "1", *SERVER]
    with ending_all_jobs(site, agent), contextlib.ExitStack() as stack:
        supervisor = stack.enter_context(subprocess.Popen(line, env=site.variables, cwd=directory))
        stack.callback(supervisor.terminate)
        (handle,) = wait_until(lambda: handles(agent), "the worker")
        site.shoal(agent, "exec", "--", "sleep", "5")  # by then, each process has loaded all its code
        site.install(TODAY)
        assert site.shoal(agent, "workers").split()[-3:] == ["ok", "1/1", "box"]
        if release == WITH_WORKERS:
            refusal = site.shoal(agent, "submit", "--publish", "fixed", "--port", port, *SERVER, fails=True)
            assert "the agent of this node has the older release 0.4.0; upgrade it to 0.5.0 for --port" in refusal
        agent.stop()
        agent.of_release(TODAY).start().ready()

        site.shoal(agent, "submit", "--publish", "fixed", "--port", port, *SERVER)
        assert wait_until(lambda: handles(agent, "fixed"), "the new worker") == [f"127.0.0.1:{port}"]
        assert (site.queue_release(agent), handles(agent)) == (__version__, [handle])
        with urlopen(f"http://{handle}/", timeout=PATIENCE) as answer:
            assert answer.status == 200
        site.shoal(agent, "cancel", "1")
        wait_until(lambda: handles(agent) not in ([], [handle]), "a replacement by the earlier supervisor")


@pytest.mark.long
@pytest.mark.parametrize(("active", "standby"), [(TODAY, RELEASES[-1]), (RELEASES[-1], TODAY)])
def test_standby_supervisor_of_another_release_takes_over_when_the_active_supervisor_exits(
    agents, directory, site, active, standby
):
    site.install(TODAY)
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX))
    logs = {release: directory / f"{release}.log" for release in (active, standby)}

    def supervise(release):
        line = [*python(release), "-m", "shoal.agent.cli", "--socket", agent.socket, "supervise", "web", "--count", "1"]
        with logs[release].open("w") as log:
            process = subprocess.Popen([*line, *SERVER], env=site.variables, cwd=directory, stdout=log)
        stack.callback(stack.enter_context(process).terminate)
        return process

    with ending_all_jobs(site, agent), contextlib.ExitStack() as stack:
        first = supervise(active)
        (handle,) = wait_until(lambda: handles(agent), "the worker")
        supervise(standby)
        wait_until(lambda: "stands by: the supervisor on box is active" in logs[standby].read_text(), "the standby")
        first.terminate()
        wait_until(lambda: "the active supervisor is gone" in logs[standby].read_text(), "the takeover")
        assert handles(agent) == [handle]
        site.shoal(agent, "cancel", "--all")
        wait_until(lambda: handles(agent) not in ([], [handle]), "a replacement by the standby")


@pytest.mark.parametrize("release", [pytest.param(RELEASES[3], marks=pytest.mark.big), WITH_WORKERS])
def test_older_job_queue_leaves_jobs_waiting_that_need_a_newer_release(agents, directory, site, port, release):
    site.install(TODAY)
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX))
    agent.call("claim", {"claim_id": "busy", "gpus": 2, "ttl_s": 600})
    for words in (("--publish", "fixed", "--port", port, *SERVER), ("--publish", "web", *SERVER), ("--", "true")):
        site.shoal(agent, "submit", "--gpus", "0.5", "--time", "1h", *words)
    site.end_queue(agent)
    agent.call("release", {"claim_id": "busy"})
    with ending_all_jobs(site, agent):
        site.install(release)
        site.shoal(agent, "wait", "--job", "3")
        if release == WITH_WORKERS:
            wait_until(lambda: handles(agent), "the worker that this release knows")
            site.shoal(agent, "extend", "1", "1h")  # it would store the job without its port
        fixed, web, _ = json.loads(site.shoal(agent, "jobs", "-o", "json"))["jobs"]
        assert (fixed["state"], fixed["reason"]) == ("waiting", "waiting for job queue 0.5.0")
        assert web["state"] == ("running" if release == WITH_WORKERS else "waiting")

        site.install(TODAY)
        site.shoal(agent, "jobs")
        assert wait_until(lambda: handles(agent) and handles(agent, "fixed"), "both") == [f"127.0.0.1:{port}"]


@pytest.mark.long
def test_client_without_ssh_agent_upgrades_the_job_queue_only_when_a_job_needs_the_new_release(
    agents, directory, site, port
):
    site.install(WITH_WORKERS)
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX))
    with ending_all_jobs(site, agent):
        site.shoal(agent, "submit", "--", "sleep", "600", SSH_AUTH_SOCK=str(directory))
        site.install(TODAY)
        site.shoal(agent, "jobs")
        assert site.queue_release(agent) == "0.4.0"
        site.shoal(agent, "submit", "--publish", "web", "--port", port, *SERVER)
        assert wait_until(lambda: handles(agent), "the worker") == [f"127.0.0.1:{port}"]


@pytest.mark.long
def test_job_with_new_options_starts_on_a_node_only_after_its_agent_and_runner_are_upgraded(
    agents, directory, site, port
):
    site.install(TODAY)
    (directory / "there").mkdir()
    there = Installation(directory / "there")
    there.install(WITH_WORKERS)
    (directory / "ssh").write_text(f'#!/bin/sh\nexec env {there.command[1]} {directory}/there/ssh "$@"\n')
    near, far = scene.start(agents, directory, near=(TODAY, scene.PLAIN), far=(WITH_WORKERS, scene.GPU_BOX))

    def runner():
        (lock,) = directory.glob(f"home/**/{far.node_id}/*/runner.lock")
        return int(lock.read_text())

    def explained():
        return near.call("explain", {"task": {}, "gpus": 1, **feature_filter_arguments(__version__, ["serving"])})[
            "explanation"
        ]

    assert "upgrade it to 0.5.0 for --port" in json.dumps(explained()["excluded"])
    with near.client() as shoal, shoal.reserve(cpus=(cpus := scene.PLAIN["cpu_count"]), node="near"):
        free = CapacityFinder(shoal, {"cpus": cpus, "features": ["serving"]}).find_free_nodes(CapacitySearch(limit=2))
    assert free.has_busy_node
    assert "; far: its agent has the older release 0.4.0" in free.no_capacity_reason
    with ending_all_jobs(site, near):
        site.shoal(near, "submit", "--gpus", "1", "--publish", "web", *SERVER)
        before = wait_until(lambda: handles(near), "the first worker")
        there.install(TODAY)
        far.stop()
        far.of_release(TODAY).start().ready()
        near.call("join", {"addresses": [far.address]})
        wait_until(lambda: explained()["eligible"], "the upgraded node")
        old = runner()
        site.shoal(near, "wait", "--job", site.shoal(near, "submit", "--gpus", "1", "--", "true").strip())
        assert runner() != old, "also a job that needs nothing new gets the new keeper"
        site.shoal(near, "submit", "--gpus", "1", "--publish", "fixed", "--port", port, *SERVER)
        assert wait_until(lambda: handles(near, "fixed"), "the second worker") == [f"127.0.0.1:{port}"]
        assert handles(near) == before
