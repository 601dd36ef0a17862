"""`shoal extend`, and what `shoal jobs` says of starts, idle GPUs and other users."""

import json

import pytest
from shoal.agent.cli.commands.jobs import listing
from shoal.agent.jobs.queue.client import QueueFinder

from tests.system.jobs.test_submit import shoal, states, submitted  # noqa: F401

# ruff: noqa: F811 - the fixture


def time_limits(lab):
    return sorted(claim["time_s"] for claim in lab.claims())


@pytest.mark.parametrize("node", ["home", "away"])
def test_extended_exec_runs_past_its_original_time_limit_and_stops_at_the_new_limit(lab, node):
    process = lab.start(
        "--on", node, "--time", "5s", "--", "sh", "-c", "echo $SHOAL_CLAIM; sleep 6.5; echo on; sleep 99"
    )
    claim_id = process.stdout.readline().decode().strip()
    lab.home.call("extend", {"claim_id": claim_id, "by_s": 6})
    out, err = process.communicate(timeout=45)
    assert (process.returncode, out) == (124, b"on\n")
    assert b"its time limit of 11s" in err


def test_extend_raises_the_time_limit_of_a_whole_array_or_of_one_running_task(lab, shoal, eventually):
    job = submitted(shoal, "--on away --gpus 1 --array 1-4 --time 1h -- sleep 300")
    eventually(lambda: states(job) == ["running", "running", "waiting", "waiting"], "two tasks")
    assert shoal(f"extend {job} +30m")[:2] == (0, f"{job}: the time limit is now 1h30m, for 4 tasks\n")
    assert shoal(f"extend {job}_1 1h")[1].startswith(f"{job}_1: the time limit is now 2h30m, 2h")
    assert time_limits(lab) == [5400, 9000]
    for line, code, words in (
        (f"extend {job}_3 1h", 5, "has the limit of its array"),
        (f"extend {job} 30", 2, "needs a unit"),
        ("extend 999999 1h", 3, "you have no job 999999"),
    ):
        found = shoal(line)
        assert (found[0], words in found[2]) == (code, True), found
    shoal(f"cancel {job}_1")
    eventually(lambda: states(job)[2] == "running", "the third task")
    job.extend(60)
    assert time_limits(lab) == [5460, 5460]


def test_jobs_shows_expected_start_times_and_idle_gpus(shoal, eventually, monkeypatch):
    running = submitted(shoal, "--on away --gpus 2 --time 58m --grace 1s --name llm -- sleep 300")
    eventually(lambda: states(running) == ["running"], "the first job")
    first, second = (submitted(shoal, line + " --on away --gpus 1 -- true") for line in ("--array 1-2", "--name last"))
    eventually(lambda: first.tasks()[0]["starts_within_s"], "the forecast")
    tasks = [*first.tasks(), *second.tasks()]
    assert tasks[0]["reason"] in ("next, within 59m", "next, within 58m")
    assert tasks[0]["starts_within_s"] == pytest.approx(58 * 60, abs=59)
    assert [(task["reason"], task["starts_within_s"]) for task in tasks[1:]] == [
        (f"behind task {first}_1", None),
        (f"behind job {first}", None),
    ]

    rows = json.loads(shoal("jobs --everyone -o json")[1])["jobs"]
    assert [(row["id"], row["running"], row["gpus"], row["nodes"]) for row in rows] == [
        (f"{running}@home", 1, 2, ["away"]),
        (f"{first}@home", 0, 0, []),
    ]
    assert "next, within" in shoal("jobs --everyone")[1].splitlines()[-1]

    # Simulated GPUs report no utilisation.
    class IdleQueues(QueueFinder):
        @property
        def user_job_claims(self):
            return [row | {"idle_s": 750.0} for row in super().user_job_claims]

    monkeypatch.setattr(listing, "QueueFinder", IdleQueues)
    for line in ("jobs", f"jobs {running}"):
        (row,) = (row for row in shoal(line)[1].splitlines() if "idle" in row)
        assert (row.split()[0], row.endswith("GPU idle for 12m")) == (running.id, True)
