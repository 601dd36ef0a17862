"""Queued jobs and installed services of 0.17.0 keep running, although their flags may be refused today."""

import contextlib
import json
import os
import subprocess
import sys

import installed_lines
import pytest
import scene
import stored_jobs
from job_processes import kill_all
from releases import TODAY, unpacked

from tests.system.conftest import wait_until

LENIENT = "daa163aa7"
# Flags that this release accepts, although some lack a unit or a comparison.
FLAGS = (
    ("--time", "3000"),
    ("--grace", "30"),
    ("--memory", "300"),
    ("--prefer", "gpu_vram_mb"),
    ("--require", "ram_mb>=128MiB"),
)
# A stored requirement is never rewritten, so work with this one is kept, but starts nothing.
AMBIGUOUS = ("--require", "ram_mb>=128")
OUTPUT = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}


@pytest.fixture(autouse=True)
def _client_accepts_that_release(monkeypatch):
    """The tests' own client asks the old agent while it stores the work."""
    monkeypatch.setattr("shoal.agent.client.protocol.OLDEST_PEER", "0.17.0")


def test_queued_jobs_run_or_wait_with_the_reason_after_an_upgrade(agents, directory):
    (agent,) = scene.start(agents, directory, worker=(LENIENT, scene.GPU_BOX))
    agent.call("claim", {"claim_id": "busy", "gpus": 2, "ttl_s": 600})
    with stored_jobs.new_home() as home, contextlib.ExitStack() as stack:
        stack.callback(kill_all, home)
        (home / "site").symlink_to(unpacked(LENIENT))
        for flag in (*FLAGS, AMBIGUOUS):
            stored_jobs.shoal(LENIENT, agent, home, "submit", "--gpus", "1", *flag, "--", "true")
        kill_all(home)
        agent.stop()
        agent.of_release(TODAY).start().ready().call("release", {"claim_id": "busy"})

        def tasks():
            return list(stored_jobs.tasks(TODAY, agent, home).values())

        wait_until(lambda: [task["state"] for task in tasks()] == ["done"] * len(FLAGS) + ["waiting"], "the jobs")
        wait_until(lambda: "ram_mb>=128 has no unit" in (tasks()[-1]["reason"] or ""), "the reason")


@pytest.mark.parametrize("is_ambiguous", [False, True])
def test_installed_service_keeps_its_worker_after_an_upgrade(agents, directory, is_ambiguous):
    (agent,) = scene.start(agents, directory, worker=(LENIENT, scene.GPU_BOX))
    with installed_lines.new_home(agent) as home, contextlib.ExitStack() as stack:
        installed_lines.install(LENIENT, home, {})
        unit = home / installed_lines.FOLDERS / "shoal-supervise-web"
        stored = installed_lines.stored(home, unit.name)
        del stored["lines"][1:]
        # That release obeyed only the last `--require`.
        stored["lines"][0]["words"][2:2] = [word for flag in (("--require", "absent"), *FLAGS) for word in flag]
        if is_ambiguous:
            words = stored["lines"][0]["words"]
            words[words.index(FLAGS[-1][1])] = AMBIGUOUS[1]
        (unit / "lines.json").write_text(json.dumps(stored))

        def run_unit():
            line = [sys.executable, "-P", "-m", "shoal.agent.cli", "--run-installed", unit]
            variables = {"PATH": os.defpath, "XDG_STATE_HOME": str(home), "PYTHONPATH": str(home / "site")}
            process = stack.enter_context(subprocess.Popen(line, env=variables, **OUTPUT))
            stack.callback(kill_all, home)
            assert any("is ready" in line for line in process.stdout)
            return process

        def claims():
            return [row["claim_id"] for row in agent.call("workers")["workers"] if row["state"] == "ready"]

        (home / "site").symlink_to(unpacked(LENIENT))
        run_unit().terminate()
        (first,) = claims()
        (home / "site").unlink()
        agent.stop()
        agent.of_release(TODAY).start().ready()

        supervisor = run_unit()
        assert claims() == [first]
        agent.call("cancel", {"claim_id": first})
        if is_ambiguous:
            assert any("ram_mb>=128 has no unit" in line for line in supervisor.stdout)
        else:
            wait_until(lambda: claims() not in ([], [first]), "the next worker")
