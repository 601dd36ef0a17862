"""Evictions among the agents, queues and keepers of several releases."""

import json
import shlex
import subprocess

import scene
from job_processes import kill_all
from releases import TODAY, python

from tests.system.conftest import PATIENCE, environment, wait_until

BEFORE_EVICTIONS = "4693280f7"
BEFORE_PREEMPTION = "2e8e97e93"
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
exec env -i PATH=/usr/bin:/bin XDG_STATE_HOME="$XDG_STATE_HOME" {variables} sh -c "$2"
"""


def shoal(agent, directory, *words, release=TODAY):
    variables = {"SHOAL_SSH": str(directory / "ssh"), "XDG_STATE_HOME": str(directory / "state")}
    return subprocess.run(
        [*python(release), "-m", "shoal.agent.cli", "--socket", agent.socket, *words],
        env=environment(**variables),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )


def test_queue_records_the_eviction_of_a_job_whose_keeper_has_that_release(agents, directory):
    """A keeper of 0.18.0 can outlive several upgrades of its node. It does not ask why its claim was cancelled."""
    home, away = scene.start(agents, directory, home=(TODAY, scene.PLAIN), away=(TODAY, scene.GPU_BOX))
    (directory / "ssh").write_text(SSH.format(variables=shlex.join(python(BEFORE_EVICTIONS)[1:-1])))
    (directory / "ssh").chmod(0o755)
    script = "grep -c shoal-releases /proc/$PPID/environ >keeper; exec sleep 300"
    try:
        job = shoal(home, directory, "submit", "--on", "away", "--", "sh", "-c", script).stdout.strip()
        wait_until(lambda: (directory / "keeper").exists() and (directory / "keeper").read_text() == "1\n", "the job")
        assert shoal(away, directory, "drain", "--evict").returncode == 0
        assert shoal(home, directory, "wait", "--job", job).returncode == 1
        (task,) = json.loads(shoal(home, directory, "jobs", job, "-o", "json").stdout)["jobs"]
        assert (task["state"], task["reason"].partition(" by ")[0]) == ("lost", "evicted from away")
    finally:
        kill_all(directory / "state")


def test_older_agent_gets_no_preemptible_claim_but_its_requests_evict(agents, directory):
    old, new = scene.start(agents, directory, old=(BEFORE_PREEMPTION, scene.GPU_BOX), new=(TODAY, scene.GPU_BOX))
    claim = "claim", "--anywhere", "--gpus", "2"
    assert " of new " in shoal(new, directory, *claim, "--preemptible").stdout
    assert shoal(new, directory, *claim, "--preemptible").returncode
    assert "upgrade it to 0.20.0" in shoal(new, directory, "claim", "old", "--gpus", "1", "--preemptible").stderr
    for node in ("old", "new"):
        assert f" of {node} " in shoal(old, directory, *claim, "--wait", release=BEFORE_PREEMPTION).stdout


def test_requeued_job_of_an_older_queue_and_keeper_is_lost_and_not_cancelled(agents, directory):
    home, away = scene.start(agents, directory, home=(BEFORE_PREEMPTION, scene.PLAIN), away=(TODAY, scene.GPU_BOX))
    (directory / "ssh").write_text(SSH.format(variables=shlex.join(python(BEFORE_PREEMPTION)[1:-1])))
    (directory / "ssh").chmod(0o755)

    def at_home(*words):
        return shoal(home, directory, *words, release=BEFORE_PREEMPTION)

    try:
        job = at_home("submit", "--on", "away", "--", "sh", "-c", "touch began; exec sleep 300").stdout.strip()
        wait_until((directory / "began").exists, "the job")
        assert shoal(away, directory, "cancel", "--requeue", f"{job}@home").returncode == 0
        assert at_home("wait", "--job", job).returncode == 1
        (task,) = json.loads(at_home("jobs", job, "-o", "json").stdout)["jobs"]
        assert (task["state"], task["reason"].partition(" by ")[0]) == ("lost", "evicted from away")
    finally:
        kill_all(directory / "state")
