"""The store of jobs that each release wrote (see `stored_jobs.py`) opens whole, and its waiting jobs run."""

import os
import shutil
import socket

import pytest
import scene
import stored_jobs
from releases import RELEASES, TODAY, since
from shoal.agent.jobs.detached.old_logs import remove_old_logs
from shoal.agent.jobs.detached.runner_messages import RemoveOldLogs

from tests.system.conftest import free_port  # noqa: F401


def ready(agent, name):
    return [row["handle"] for row in agent.call("workers", {"name": name})["workers"] if row["state"] == "ready"]


@pytest.mark.parametrize("release", since(0, 3))
def test_jobs_stored_by_an_older_release_run_to_completion_after_an_upgrade(
    agents,
    directory,
    eventually,
    free_port,  # noqa: F811
    release,
):
    agent = scene.make(agents, directory, "worker", TODAY, scene.GPU_BOX).start().ready()
    port = free_port()
    with stored_jobs.new_home() as home:
        stored_jobs.install(release, agent, home, port)

        def ended():
            tasks = {name: task for name, task in stored_jobs.tasks(TODAY, agent, home).items() if task["job"] <= 8}
            return all(task["state"] in ("done", "failed", "lost", "cancelled") for task in tasks.values()) and tasks

        tasks = eventually(ended, "the end of all jobs", 90)
        assert {name: (task["state"], task["exit_code"]) for name, task in tasks.items()} == {
            **dict.fromkeys(("1_0", "1_1", "5_3", "5_4", "5_5", "6", "7_0", "7_1"), ("done", 0)),
            "2": ("failed", 7),
            "3": ("failed", 9) if scene.has_turns(release) else ("done", 0),
            "4": ("lost", None),
            "8": ("cancelled", None),
        }
        if scene.has_grace(release):
            assert {name for name, task in tasks.items() if "`wait`" in (task["reason"] or "")} == {"2", "3"}
        submitted = len(stored_jobs.jobs_of(release))
        if scene.has_turns(release):
            assert "but had claimed 1MiB" in tasks["3"]["reason"]
            eventually((home / "turn").exists, "the on-demand worker")
            submitted += 1
        if scene.has_dead_peers(release):
            assert stored_jobs.tasks(TODAY, agent, home)["13"]["exit_code"] == 126
            submitted += 1
        if scene.has_requeue_mark(release):
            eventually(lambda: stored_jobs.tasks(TODAY, agent, home)["14"]["exit_code"] == 1, "the requeued script")
            submitted += 1
        ran = (home / "ran").read_text().splitlines()
        assert sorted(ran) == ["5.3.mine", "5.4.mine", "5.5.mine", "6..mine", "7.a b.mine", "7.c.mine"]
        assert ran.index("6..mine") > ran.index("5.5.mine")
        assert "after\n" in (home / "after-6.log").read_text()
        assert (tasks["1_0"]["name"], tasks["7_0"]["line"]) == ("first", "a b")
        for job, text in (("1_1", "task 1\n"), ("3", "begun\n"), ("4", "begun\n")):
            assert text in stored_jobs.shoal(TODAY, agent, home, "logs", job)
        if scene.has_workers(release):
            eventually(lambda: len(ready(agent, "web")) == 2, "workers")
            stored_jobs.shoal(TODAY, agent, home, "cancel", "9", "10")
            if scene.has_proxy(release):
                assert eventually(lambda: ready(agent, "fixed"), "the worker") == [f"127.0.0.1:{port}"]
                with socket.create_connection(("127.0.0.1", port)) as caller:
                    caller.sendall(b"GET /")  # without its drain time, the worker would wait two minutes for the rest
                    stored_jobs.shoal(TODAY, agent, home, "cancel", "11")
                    eventually(lambda: not agent.call("claims")["claims"], "the end of the drain")
            eventually(lambda: not agent.call("claims")["claims"], "the end of the workers")
        next_id = stored_jobs.shoal(TODAY, agent, home, "submit", "--", "true")
        assert int(next_id) == submitted + 1
        assert not list(home.rglob("*damaged*"))


@pytest.mark.parametrize("release", [each for each in RELEASES if scene.has_dead_peers(each)])
def test_log_cleanup_keeps_a_log_that_an_older_release_marked_as_user_owned(tmp_path, release):
    folder = shutil.copytree(next((scene.HERE / release).glob("jobs/*/99.log")).parent, tmp_path / "logs")
    for log in folder.glob("*.log"):
        log.write_bytes(b"")
        os.utime(log, (0, 0))
    remove_old_logs([str(folder)], RemoveOldLogs(first_kept_job=100, kept_tasks=[]))
    assert [log.name for log in folder.glob("*.log")] == ["99.log"]
