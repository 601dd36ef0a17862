"""A runner's folder is deleted under a running task. The next runner must not take the task for ended."""

import os
import shutil
import signal
import sys
from pathlib import Path

import psutil
import pytest
from shoal.agent import Job

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.mark.parametrize("ending", ["done", "cancelled"])
def test_task_is_tracked_and_not_rerun_when_its_runners_directory_is_deleted(
    lab, eventually, monkeypatch, tmp_path, ending
):
    monkeypatch.setenv("XDG_STATE_HOME", lab.variables["XDG_STATE_HOME"])
    monkeypatch.setenv("SHOAL_SSH", lab.variables["SHOAL_SSH"])
    script = "echo $PPID >>keepers; until [ -e go ]; do sleep 0.05; done"
    out = lab.run("--on", "away", "--retries", "1", "--", "sh", "-c", script, command="submit", cwd=tmp_path)[1]
    job, keepers = Job(out.decode(), lab.home.socket), tmp_path / "keepers"
    try:
        eventually(lambda: job.tasks()[0]["state"] == "running" and keepers.exists() and keepers.read_text(), "a start")
        folder = Path(job.tasks()[0]["log"]).parent
        shutil.rmtree(folder)
        os.kill(psutil.Process(int(keepers.read_text())).ppid(), signal.SIGKILL)
        eventually(folder.exists, "the next runner")
        assert Job(lab.run("--on", "away", "true", command="submit")[1].decode(), lab.home.socket).wait(45)
        assert [(task["state"], task["attempt"]) for task in job.tasks()] == [("running", 1)]
        if ending == "cancelled":
            job.cancel()
            job.wait(45)
    finally:
        (tmp_path / "go").touch()
    job.wait(45)
    assert [(task["state"], task["attempt"]) for task in job.tasks()] == [(ending, 1)]
    assert len(keepers.read_text().split()) == 1
