"""A keeper of 0.18.0 can outlive several upgrades of its node. It does not ask why its claim was cancelled."""

import json
import shlex
import subprocess

import scene
from job_processes import kill_all
from releases import TODAY, python

from tests.system.conftest import PATIENCE, environment, wait_until

BEFORE_EVICTIONS = "4693280f7"
SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
exec env -i PATH=/usr/bin:/bin XDG_STATE_HOME="$XDG_STATE_HOME" {variables} sh -c "$2"
"""


def shoal(agent, directory, *words):
    variables = {"SHOAL_SSH": str(directory / "ssh"), "XDG_STATE_HOME": str(directory / "state")}
    return subprocess.run(
        [*python(TODAY), "-m", "shoal.agent.cli", "--socket", agent.socket, *words],
        env=environment(**variables),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )


def test_queue_records_the_eviction_of_a_job_whose_keeper_has_that_release(agents, directory):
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
