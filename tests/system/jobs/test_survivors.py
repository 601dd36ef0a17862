"""A GPU stays its job's while any process of the job lives, and a result outlives the faults around its keeper."""

import resource
import shutil
import signal
import sys

import psutil
import pytest
from shoal.agent import submit

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the marks of claims")


def test_claim_stays_held_past_its_lease_while_an_orphaned_job_process_runs(make_lab, eventually):
    with make_lab() as lab:
        family = lab.family("--on", "home", "--gpus", "2", "--ttl", "4", stubborn=True)
        family.exec.send_signal(signal.SIGSTOP)  # it would kill the worker
        eventually(lambda: psutil.Process(family.exec.pid).status() == psutil.STATUS_STOPPED, "the stop of exec")
        family.keeper.kill()
        eventually(lambda: family.alive() == family.command[2:], "the end of the process group")
        lab.home.kill()
        lab.home.start().ready()
        (claim,) = lab.claims()
        lease_ends = claim["since_s"] + claim["expires_s"]
        eventually(lambda: lab.claims()[0]["since_s"] > lease_ends + 0.6, "the end of the lease")
        assert not lab.home.call("claim", {"claim_id": "next", "gpus": 1})["granted"]
        family.command[2].kill()
        eventually(lambda: lab.claims() == [], "the end of the claim")


def test_agent_restarted_without_its_state_grants_gpus_only_after_old_jobs_are_killed(make_lab, eventually):
    def next_claim():
        return lab.home.call("claim", {"claim_id": "next", "gpus": 1})

    with make_lab() as lab:
        family = lab.family("--on", "home", "--gpus", "2", stubborn=True)
        family.keeper.suspend()
        try:
            lab.home.kill()
            shutil.rmtree(lab.home.state)
            lab.home.start().ready()
            assert "processes of earlier jobs still run" in next_claim()["reason"]
        finally:
            family.keeper.resume()
        # Sooner than a lease would expire.
        eventually(lambda: next_claim()["granted"], "a grant", within=20)
        assert family.alive() == []
        assert family.exec.wait(45) == 75
        assert b"its agent has come back without its state" in family.exec.stderr.read()


def test_exit_status_of_a_job_is_saved_later_if_the_first_write_fails(lab, tmp_path, monkeypatch, eventually):
    monkeypatch.setenv("XDG_STATE_HOME", lab.variables["XDG_STATE_HOME"])
    script = "echo $PPID; until [ -e go ]; do sleep 0.05; done; exit 7"
    job = submit(["sh", "-c", script], node="home", cwd=tmp_path, socket_path=lab.home.socket)
    keeper = psutil.Process(int(eventually(job.log, "the start")))
    limits = keeper.rlimit(resource.RLIMIT_FSIZE)
    keeper.rlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    keeper.parent().kill()  # the runner, which would have passed the result on
    (tmp_path / "go").touch()
    eventually(lambda: lab.claims() == [], "the release")
    keeper.rlimit(resource.RLIMIT_FSIZE, limits)
    job.wait(45)
    assert [(task["state"], task["exit_code"]) for task in job.tasks()] == [("failed", 7)]


def test_restarted_agent_promptly_frees_the_gpu_of_a_job_that_ended_meanwhile(
    make_lab, tmp_path, monkeypatch, eventually
):
    with make_lab() as lab:
        for name in ("XDG_STATE_HOME", "SHOAL_SSH"):
            monkeypatch.setenv(name, lab.variables[name])
        script = "echo $PPID; until [ -e go ]; do sleep 0.05; done"
        job = submit(["sh", "-c", script], gpus=1, ttl=600, node="away", cwd=tmp_path, socket_path=lab.home.socket)
        keeper = psutil.Process(int(eventually(job.log, "the start")))
        lab.away.kill()
        (tmp_path / "go").touch()
        job.wait(45)
        lab.away.start().ready()
        eventually(lambda: lab.claims() == [], "the release")
        eventually(lambda: not keeper.is_running(), "the end of the keeper")
