"""The package is replaced in place, and the agents restart, while the queue and keepers of a release run a sweep."""

import json
import subprocess
import sys

import pytest
import scene
from releases import PACKAGES, RELEASES, ROOT, TODAY, unpacked

from tests.system.conftest import PATIENCE, environment, wait_until

SSH = '#!/bin/sh\nwhile [ $# -gt 1 ]; do shift; done; exec sh -c "$1"\n'
TASK = 'echo "$SHOAL_TASK" >>ran; while [ ! -e go ]; do sleep 0.1; done; echo "end of $SHOAL_TASK"'


class Installation:
    """A folder on the module path whose shoal can be replaced under running processes, as a package manager does."""

    def __init__(self, directory):
        self._directory, self._site = directory, directory / "site"
        (self._site / "shoal").mkdir(parents=True)
        (directory / "ssh").write_text(SSH)
        (directory / "ssh").chmod(0o755)
        self.command = ("env", f"PYTHONPATH={self._site}", sys.executable, "-m", "shoal.agent.cli")

    def install(self, release):
        source = ROOT if release == TODAY else unpacked(release) / "shoal"
        for package in PACKAGES:
            (self._site / "new").symlink_to(source / package)
            (self._site / "new").replace(self._site / "shoal" / package)

    def shoal(self, agent, *words, fails=False, warns=False):
        done = subprocess.run(
            [*self.command, "--socket", agent.socket, *words],
            env=environment(SHOAL_SSH=str(self._directory / "ssh"), XDG_STATE_HOME=str(self._directory / "home")),
            cwd=self._directory,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
            check=False,
        )
        assert bool(done.returncode) is fails, done.stdout + done.stderr
        return done.stderr if fails or warns else done.stdout


@pytest.mark.parametrize("release", RELEASES[3:])
def test_each_task_runs_once_and_is_done(agents, directory, release):
    site = Installation(directory)
    site.install(release)
    near, far = scene.start(agents, directory, near=(release, scene.GPU_BOX), far=(release, scene.GPU_BOX))
    far.call("cordon")
    wait_until(lambda: near.rows()["far"]["schedulable"] == "cordoned", "the cordon")

    def started():
        return sorted(map(int, (directory / "ran").read_text().split())) if (directory / "ran").exists() else []

    # The queue meets the far node only after the upgrade, so it then imports what it needs for ssh, and talks to a
    # runner of today. The near node keeps the runner and the keepers of the release.
    job = site.shoal(near, "submit", "--gpus", "1", "--array", "1-8", "--", "sh", "-c", TASK).strip()
    wait_until(lambda: len(started()) == 2, "the first tasks")
    site.install(TODAY)
    for agent in (far, near):
        agent.stop()
        agent.of_release(TODAY).start().ready()
        near.call("join", {"addresses": [far.address]})
    far.call("uncordon")
    wait_until(lambda: len(started()) == 4, "tasks on the far node", 2 * PATIENCE)
    later = site.shoal(near, "submit", "--after", job, "--", "echo", "later").strip()
    (directory / "job.sh").write_text("#!/bin/sh\n#SBATCH --time=10 --signal=USR1@60\ntrue\n")
    assert "earlier release, which lacks --signal" in site.shoal(near, "submit", "job.sh", fails=True)
    assert "your queue is of an earlier release" in site.shoal(near, "extend", job, "1h", fails=True)
    (directory / "job.sh").write_text("#!/bin/sh\n#SBATCH --requeue\ntrue\n")
    assert "earlier release, which lacks --requeue" in site.shoal(near, "submit", "job.sh", warns=True)
    (directory / "go").touch()

    site.shoal(near, "wait", "--job", later)
    assert started() == [*range(1, 9)]
    tasks = json.loads(site.shoal(near, "jobs", job, "-o", "json"))["jobs"]
    assert {(task["state"], task["attempt"]) for task in tasks} == {("done", 1)}
    assert {task["node"] for task in tasks} == {"near", "far"}
    assert "8 done" in site.shoal(near, "jobs")
    assert "end of 1\n" in site.shoal(near, "logs", f"{job}_1")
    wait_until(lambda: not near.call("claims", {"all": True})["claims"], "the release of all claims")
