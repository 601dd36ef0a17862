"""Work that 0.19.0 stored with `48G` does not land on an L40S, which has 45 GiB. New work with that size does."""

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
from releases import TODAY, python, unpacked

from tests.system.conftest import wait_until

BY_WHOLE_GIB = "2e8e97e93"
A6000, L40S = 49140, 46068
FLAGS = ("--require=gpu_vram_mb>=48G", "--gpu-memory=48G")


def start_supervisor(line, home):
    variables = {"PATH": os.defpath, "XDG_STATE_HOME": home}
    return subprocess.Popen(line, env=variables, cwd="/", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def next_event(supervisor):
    return next(line for line in supervisor.stdout if "is ready" in line or "has room for only 0" in line)


@pytest.mark.parametrize("queue", [TODAY, BY_WHOLE_GIB])
def test_waiting_jobs_keep_their_cards(agents, directory, queue):
    (agent,) = scene.start(agents, directory, box=(BY_WHOLE_GIB, scene.GPU_BOX | {"gpu_vram_mb": A6000}))
    agent.call("claim", {"claim_id": "busy", "gpus": 2, "ttl_s": 600})
    with stored_jobs.new_home() as home, contextlib.ExitStack() as stack:
        stack.callback(kill_all, home)

        def submit(release, flags=FLAGS):
            for flag in flags:
                stored_jobs.shoal(release, agent, home, "submit", "--gpus", "1", flag, "--", "true")

        def wait_for(*states):
            def are_reached():
                return tuple(task["state"] for task in stored_jobs.tasks(queue, agent, home).values()) == states

            wait_until(are_reached, f"the states {states}")

        (home / "site").symlink_to(unpacked(BY_WHOLE_GIB))
        submit(BY_WHOLE_GIB)
        if queue == TODAY:
            kill_all(home)
        agent.stop()
        agent.of_release(TODAY).start().ready().call("labels_set", {"labels": {"gpu_vram_mb": L40S}})
        agent.call("release", {"claim_id": "busy"})

        # The later jobs are in line behind the stored ones, so their end shows that those were passed over.
        submit(queue, FLAGS if queue == TODAY else [flag.replace("48G", "45G") for flag in FLAGS])
        wait_for("waiting", "waiting", "done", "done")
        agent.call("labels_set", {"labels": {"gpu_vram_mb": A6000}})
        wait_for("done", "done", "done", "done")


@pytest.mark.parametrize("flag", FLAGS)
def test_supervisor_of_the_earlier_release_keeps_its_cards(agents, directory, flag):
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX | {"gpu_vram_mb": A6000}))
    with stored_jobs.new_home() as home, contextlib.ExitStack() as stack:
        (home / "site").symlink_to(unpacked(BY_WHOLE_GIB))
        line = [*python(BY_WHOLE_GIB), "-m", "shoal.agent.cli", "--socket", agent.socket, "supervise", "web"]
        line += [
            "--count",
            "1",
            "--gpus",
            "1",
            flag,
            "--",
            sys.executable,
            "-Sm",
            "http.server",
            "-b",
            "127.0.0.1",
            "{port}",
        ]
        supervisor = stack.enter_context(start_supervisor(line, home))
        stack.callback(kill_all, home)
        assert "is ready" in next_event(supervisor)

        agent.call("labels_set", {"labels": {"gpu_vram_mb": L40S}})
        stored_jobs.shoal(BY_WHOLE_GIB, agent, home, "cancel", "--all")
        assert "has room for only 0" in next_event(supervisor)


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("is_new", [False, True])
def test_installed_service_keeps_its_cards(agents, directory, flag, is_new):
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX | {"gpu_vram_mb": L40S}))
    with installed_lines.new_home(agent) as home, contextlib.ExitStack() as stack:
        start = installed_lines.install(BY_WHOLE_GIB, home, installed_lines.PORTS)["shoal-supervise-web"]
        stored = installed_lines.stored(home, "shoal-supervise-web")
        proven = stored["lines"][0] | ({"has_sold_sizes": True} if is_new else {})
        proven["words"].insert(2, flag)
        lines = home / installed_lines.FOLDERS / "shoal-supervise-web" / "lines.json"
        lines.write_text(json.dumps(stored | {"lines": [proven]}))
        supervisor = stack.enter_context(start_supervisor(start, home))
        stack.callback(kill_all, home)

        if not is_new:
            assert "has room for only 0" in next_event(supervisor)
            agent.call("labels_set", {"labels": {"gpu_vram_mb": A6000}})
        assert any("is ready" in line for line in supervisor.stdout)
