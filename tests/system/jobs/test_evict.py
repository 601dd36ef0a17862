"""`shoal drain --evict`, and the reason that a job's owner is given when somebody else stops it."""

import getpass
import json
import signal
import sys

import pytest
from shoal.agent import Client, submit
from shoal.agent.errors import Refused

from tests.deadlines import PATIENCE

# It exits with 0 at SIGTERM, after a save. Its second attempt succeeds at once.
SAVING = "trap 'sleep 0.3; echo saved; exit 0' TERM; echo up; [ $SHOAL_ATTEMPT = 2 ] || while :; do sleep 0.1; done"
# A server that opens its port only once the file `go` exists.
LATE_SERVER = (
    f'until [ -e go ]; do sleep 0.1; done; exec {sys.executable} -Sm http.server --bind 127.0.0.1 "$SHOAL_PORT"'
)


@pytest.fixture
def client(lab, monkeypatch):
    for name in ("SHOAL_API_SOCKET", "SHOAL_SSH", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, lab.variables[name])
    monkeypatch.chdir(lab.directory)
    with Client() as client:
        yield client
        lab.clean()
        lab.run("--all", command="cancel")
        for agent in (lab.home, lab.away):
            agent.call("uncordon")
        client.wait(2, PATIENCE, gpus=2)


def drain(lab, *words):
    """Starts to evict the work of the node `away`."""
    return lab.start("--evict", *words, "--socket", str(lab.away.socket), command="drain", text=True)


@pytest.fixture
def running(client, eventually):
    def running(**options):
        job = submit(["sh", "-c", SAVING], gpus=1, **options)
        eventually(lambda: job.log().count("up") == options.get("copies", 1), "the job's start")
        return job

    return running


def test_evicted_jobs_save_and_are_lost_so_that_a_retry_runs_elsewhere(lab, running, eventually):
    lab.home.call("cordon")
    retried, plain = running(retries=1), running()
    lab.home.call("uncordon")
    process = drain(lab, "--reason", "kernel update")
    out, _ = process.communicate(timeout=PATIENCE)
    assert (process.returncode, out.splitlines()[-1]) == (0, "away has no claims")
    assert [out.count(f"evicted job {job}@home of ") for job in (retried, plain)] == [1, 1]

    assert (retried.wait(PATIENCE), plain.wait(PATIENCE)) == (True, False)
    assert [(task["node"], task["attempt"]) for task in retried.tasks()] == [("home", 2)]
    (task,) = plain.tasks()
    assert (task["state"], task["reason"]) == ("lost", f"evicted from away by {getpass.getuser()}@away: kernel update")
    assert plain.log().split()[-1] == "saved"


def test_job_with_copies_is_lost_if_one_of_its_nodes_is_evicted(lab, running):
    job = running(copies=2, strategy="strict_spread")
    assert (drain(lab).wait(PATIENCE), job.wait(PATIENCE)) == (0, False)
    (task,) = job.tasks()
    assert (task["state"], "on away: evicted from away" in task["reason"]) == ("lost", True)


@pytest.mark.usefixtures("client")
def test_evicted_exec_exits_with_75(lab):
    job = lab.start("--on", "away", "--", "sh", "-c", SAVING, text=True)
    assert job.stdout.readline() == "up\n"
    evicting = drain(lab, "-o", "json")
    out, err = evicting.communicate(timeout=PATIENCE)
    assert (evicting.returncode, json.loads(out)["name"], "evicted claim" in err) == (0, "away", True)
    out, err = job.communicate(timeout=PATIENCE)
    assert (job.returncode, out, "evicted from away by" in err) == (75, "saved\n", True)


@pytest.mark.parametrize("how", ["uncordon", "Ctrl-C", "--wait"])
def test_eviction_that_is_called_off_before_its_deadline_stops_nothing(lab, running, how):
    job = running(node="away")
    process = drain(lab, "--deadline", "1h", *["--wait=1s"] * (how == "--wait"))
    assert "is draining" in process.stdout.readline()
    if how == "uncordon":
        lab.away.call("uncordon")
    elif how == "Ctrl-C":
        process.send_signal(signal.SIGINT)
    assert process.wait(PATIENCE) == {"uncordon": 5, "Ctrl-C": -signal.SIGINT, "--wait": 75}[how]
    assert how != "uncordon" or "nothing is evicted" in process.stderr.read()
    assert [claim["cancelled"] for claim in lab.claims()] == [False]
    assert job.tasks()[0]["state"] == "running"


def test_cancel_of_a_claim_is_final_and_names_its_author(lab, running):
    job = running(node="away", retries=1)
    (claim,) = lab.claims()
    with pytest.raises(Refused, match="away is not draining"):
        lab.away.call("cancel", {"claim_id": claim["claim_id"], "evict": True})
    lab.away.call("cancel", {"claim_id": claim["claim_id"]})
    assert (drain(lab).wait(PATIENCE), job.wait(PATIENCE)) == (0, False)
    (task,) = job.tasks()
    assert (task["state"], task["reason"], task["attempt"]) == (
        "cancelled",
        f"cancelled by {getpass.getuser()}@away",
        1,
    )


@pytest.mark.long
def test_eviction_waits_for_the_replacement_of_a_worker_that_is_starting(lab, client, eventually):
    def states():
        return {worker.node: worker.state for worker in client.workers("web")}

    (go := lab.directory / "go").touch()
    lab.home.call("cordon")
    lab.start("web", "--count", "1", "--", "sh", "-c", LATE_SERVER, command="supervise")
    eventually(lambda: states() == {"away": "ready"}, "the worker")
    go.unlink()
    lab.home.call("uncordon")
    lab.away.call("drain")
    eventually(lambda: states() == {"away": "draining", "home": "starting"}, "its replacement")
    assert (drain(lab, "--wait=8s").wait(PATIENCE), states()["away"]) == (75, "draining")
    go.touch()
    assert drain(lab).wait(PATIENCE) == 0
    eventually(lambda: states() == {"home": "ready"}, "the replacement alone")
    go.unlink()
