"""Jobs that yield their GPUs, with real agents, queue and keepers. `tests/system/queue/test_users.py` has two users."""

import json

import pytest
from shoal.agent import Client, submit

from tests.deadlines import PATIENCE

# Its first attempt runs until SIGTERM, saves once the file `go` exists, and then exits with 0.
SAVING = (
    "trap 'echo stopping; until [ -e go ]; do sleep 0.05; done; echo saved; exit 0' TERM; echo up;"
    " [ ${SHOAL_ATTEMPT:-1} = 2 ] || while :; do sleep 0.1; done"
)


@pytest.fixture
def running(lab, monkeypatch, eventually):
    for name in ("SHOAL_API_SOCKET", "SHOAL_SSH", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, lab.variables[name])
    monkeypatch.chdir(lab.directory)
    go = lab.directory / "go"
    go.touch()

    def running(**options):
        job = submit(["sh", "-c", SAVING], **{"gpus": 1, "node": "away"} | options)
        eventually(lambda: job.log().count("up") == options.get("copies", 1), "the job's start")
        return job

    with Client() as client:
        yield running
        go.touch()
        lab.clean()
        lab.run("--all", command="cancel")
        client.wait(2, PATIENCE, gpus=2)
        go.unlink()


def shoal(lab, command, *words):
    """Returns what a command prints, on both streams."""
    _, out, errors = lab.run(*map(str, words), command=command)
    return (out + errors).decode()


def task_of(lab, job):
    return json.loads(lab.run(str(job), "-o", "json", command="jobs")[1])["jobs"][0]


def test_preemptible_group_saves_for_a_waiter_and_runs_again_without_a_retry(lab, running):
    job = running(preemptible=True, copies=2)
    assert "may be evicted: preemptible" in shoal(lab, "jobs")
    assert "may be evicted: preemptible" in shoal(lab, "jobs", "--everyone")
    assert "YIELDS" in shoal(lab, "claims", "--all")
    assert lab.run("--on", "away", "--gpus", "1", "--wait", "--", "true")[0] == 0
    assert job.wait(PATIENCE)
    task = task_of(lab, job)
    assert (task["attempt"], task["evictions"]) == (2, 1)
    assert job.log(attempt=1).count("saved") == 2


def test_evicted_exec_exits_with_75_even_without_a_grace(lab, running):
    words = "--on", "away", "--gpus", "2", "--preemptible", "--grace", "0", "--", "sh", "-c", "echo up; sleep 300"
    process = lab.start(*words, text=True)
    assert process.stdout.readline() == "up\n"
    assert submit(["true"], gpus=1, node="away").wait(PATIENCE)
    _, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == 75
    assert "evicted from away for job" in errors


def test_requeue_by_hand_needs_no_flag(lab, running):
    job = running()
    assert shoal(lab, "cancel", "--requeue", job).startswith(f"{job} evicted")
    assert job.wait(PATIENCE)
    assert "saved" in job.log(attempt=1)
    assert "EVICTIONS" in shoal(lab, "jobs", job)
    assert "attempt 1 was evicted from away by" in shoal(lab, "jobs", job)
    assert f"attempt 1 of {job} was ended: evicted from away by" in shoal(lab, "logs", job, "--attempt", 1)
    assert "evicted" not in shoal(lab, "logs", job)
    assert f"no task of your job {job} is running (done)" in shoal(lab, "cancel", "--requeue", job)


@pytest.mark.parametrize("is_by_claim", [False, True])
def test_cancellation_during_the_grace_is_final(lab, running, eventually, is_by_claim):
    job = running()
    (lab.directory / "go").unlink()
    lab.run("--requeue", str(job), command="cancel")
    eventually(lambda: "stopping" in job.log(), "SIGTERM")
    assert "being evicted from away by" in shoal(lab, "jobs")
    assert "being evicted, ends in" in shoal(lab, "gpus")
    (claim,) = lab.away.call("claims")["claims"]
    lab.run(claim["claim_id"] if is_by_claim else str(job), command="cancel")
    (lab.directory / "go").touch()
    assert not job.wait(PATIENCE)
    task = task_of(lab, job)
    assert (task["state"], task["attempt"]) == ("cancelled", 1)


def test_script_with_no_requeue_is_lost(lab, running, eventually):
    (lab.directory / "once.sh").write_text("#!/bin/sh\n#SBATCH --no-requeue\ntouch began; sleep 300\n")
    job = lab.run("once.sh", command="submit")[1].decode().strip()
    eventually((lab.directory / "began").exists, "the job's start")
    assert "--no-requeue, so it is lost" in shoal(lab, "cancel", "--requeue", job)
    eventually(lambda: task_of(lab, job)["state"] == "lost", "its end")
    assert shoal(lab, "logs", job).count("evicted from") == 1
    assert f"shoal retry {job}" in shoal(lab, "cancel", "--requeue", job)


def test_exec_is_evicted_by_the_id_that_the_list_shows(lab, running):
    words = "--on", "away", "--preemptible", "--grace", "1h", "--", "sh", "-c", "echo up; sleep 300"
    process = lab.start(*words, text=True)
    assert process.stdout.readline() == "up\n"
    assert "does not wait again" in shoal(
        lab, "cancel", "--requeue", shoal(lab, "jobs", "--everyone", "-o", "name").strip()
    )
    assert "it gets 5m to stop" in process.communicate(timeout=PATIENCE)[1]
    assert process.returncode == 75


def test_followed_log_says_why_an_attempt_ended(lab, running):
    job = running()
    follower = lab.start(str(job), "--follow", command="logs", text=True)
    assert follower.stdout.readline() == "up\n"
    lab.run("--requeue", str(job), command="cancel")
    assert follower.communicate(timeout=PATIENCE)[1].count(f"attempt 1 of {job} was ended: evicted from") == 1
