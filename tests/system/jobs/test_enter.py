"""`shoal exec --job`, and what `shoal jobs` shows of a job while it runs."""

import json
import os
import signal
import socket
import sys

import psutil
import pytest
from shoal.agent.jobs.keeper.job_socket import EnterJob
from shoal.agent.jobs.model.keeper_messages import ProcessUse
from shoal.agent.jobs.system import events
from shoal.agent.protocol.keeper_socket import keeper_address

WAITING = "until [ -e go ]; do sleep 0.05; done"
# Ignores SIGTERM, and has a child in another session that does too. Prints both pids.
STUBBORN = "trap '' TERM; setsid sleep 300 & echo $$ $!; wait"


@pytest.fixture
def submit(lab, eventually):
    """Submits a job with the words, and returns its id once as many tasks run as `running` says."""

    def submit(*words, running=1, **how):
        code, out, err = lab.run(*words, command="submit", **how)
        assert code == 0, err
        job = out.decode().strip()
        eventually(lambda: [task["state"] for task in tasks(lab, job)].count("running") == running, "the start")
        return job

    (lab.directory / "go").unlink(missing_ok=True)
    yield submit
    lab.run("--all", command="cancel")


def tasks(lab, job):
    return json.loads(lab.run(job, "-o", "json", command="jobs")[1])["jobs"]


def is_gone(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_command_gets_the_folder_variables_and_gpus_of_the_job_and_claims_nothing(lab, submit, node):
    (folder := lab.directory / f"of {node}").mkdir()
    job = submit("--on", node, "--gpus", "1", "--", "sleep", "300", cwd=folder, variables={"MINE": "job"}, umask=0o27)
    (claim,) = lab.claims()
    script = 'cat; echo "$SHOAL_NODE $SHOAL_JOB $MINE $CUDA_VISIBLE_DEVICES ${PWD##*/} $(umask)"; exit 7'
    code, out, err = lab.run("--job", job, "--", "sh", "-c", script, data=b"typed ", variables={"MINE": "caller"})
    assert (code, out.decode(), err) == (7, f"typed {node} {job} job {claim['gpus'][0]} of {node} 0027\n", b"")
    assert [each["fence"] for each in lab.claims()] == [claim["fence"]]
    assert tasks(lab, job)[0]["state"] == "running"


@pytest.mark.parametrize("fault", [None, signal.SIGSTOP, signal.SIGKILL])
def test_no_entered_process_is_left_when_the_job_is_reported_as_done(lab, submit, node, fault):
    job = submit("--on", node, "--", "sh", "-c", WAITING)
    entered = lab.start("--job", job, "--", "sh", "-c", STUBBORN)
    pids = [*map(int, entered.stdout.readline().split())]
    parent = psutil.Process(pids[0]).parent()
    if fault:
        parent.send_signal(fault)
    (lab.directory / "go").touch()
    assert lab.run("--job", job, command="wait")[0] == 0
    assert [*map(is_gone, pids)] == [True, True]
    assert tasks(lab, job)[0]["reason"] is None
    if fault == signal.SIGSTOP:
        parent.resume()
    err = entered.communicate(timeout=45)[1]
    assert entered.returncode != 0
    assert fault or b"is ending, so the command was stopped" in err


def test_entered_command_ends_with_its_caller_and_leaves_the_job_running(lab, submit, node, eventually):
    job = submit("--on", node, "--", "sleep", "300")
    entered = lab.start("--job", job, "--", "sh", "-c", STUBBORN)
    pids = [*map(int, entered.stdout.readline().split())]
    entered.kill()
    eventually(lambda: all(map(is_gone, pids)), "the command's end")
    assert lab.run("--job", job, "--", "true")[0] == 0


def test_shell_in_a_job_has_a_terminal_and_is_hung_up_when_the_job_is_cancelled(lab, submit, shell, node):
    job = submit("--on", node, "--", "sleep", "300", variables={"PS1": "INSIDE> ", "TERM": "dumb", "HISTFILE": ""})
    shell.type(f"shoal exec --job {job} -- bash --norc --noediting\n", "INSIDE> ")
    shell.type("sh -c 'echo [$TERM]; exec sleep 300'\n", r"\[xterm\]")
    shell.type("\x03", "INSIDE> ")
    lab.run(job, command="cancel")
    shell.expect(f"is ending(?s:.*){shell.PROMPT}")
    shell.type("echo code=$?\n", "code=129")


@pytest.mark.root
def test_keeper_tells_another_user_only_the_use_and_survives_visitors_that_leave_at_once(lab, submit):
    job = submit("--", "sleep", "300")
    (claim,) = lab.claims()
    address = keeper_address(claim["node_id"], claim["fence"])
    for _ in range(20):
        with socket.socket(socket.AF_UNIX) as hasty:
            hasty.connect(address)
    with socket.socket(socket.AF_UNIX) as stranger:
        os.seteuid(65534)
        try:
            stranger.connect(address)
        finally:
            os.seteuid(0)
        events.send_message(stranger.fileno(), EnterJob())
        assert [type(message) for message in events.read_messages(stranger.fileno())] == [ProcessUse]
    assert lab.run("--job", job, "--", "true")[0] == 0


def test_task_of_an_array_is_named_and_a_group_is_entered_at_rank_0(lab, submit):
    array = submit("--array", "1-3", "--max-running", "2", "--", "sleep", "300", running=2)
    assert lab.run("--job", f"{array}_2", "--", "printenv", "SHOAL_TASK")[:2] == (0, b"2\n")
    code, _, err = lab.run("--job", array, "--", "true")
    assert (code, f"such as {array}_1".encode() in err) == (2, True)
    code, _, err = lab.run("--job", f"{array}_3", "--", "true")
    assert (code, b"is waiting" in err) == (5, True)
    group = submit("--copies", "2", "--strategy", "strict_spread", "--", "sleep", "300")
    assert lab.run("--job", group, "--", "printenv", "SHOAL_RANK")[:2] == (0, b"0\n")


@pytest.mark.parametrize(
    "words", [("--gpus", "1", "--", "true"), ("--send", ".", "--", "true"), ("--wait", "true"), ()]
)
def test_options_that_would_change_the_job_and_a_missing_command_are_refused(lab, words):
    assert lab.run("--job", "1", *words)[0] == 2


def test_memory_and_cpus_are_shown_while_the_job_runs_and_stay_afterwards(lab, submit, node, eventually):
    # The CPU time is spent in a child that has ended, and the memory is held by one that has not.
    program = "import os, time\nkept = b'x' * (100 << 20)\nwhile not os.path.exists('go'): time.sleep(0.05)"
    burn = "import time\nwhile time.process_time() < 0.5: pass"
    script = ['"$0" -c "$1"; "$0" -c "$2"; true', sys.executable, burn, program]
    job = submit("--on", node, "--cpus", "2", "--memory", "20MiB", "--", "sh", "-c", *script)
    eventually(lambda: (tasks(lab, job)[0]["peak_memory_mb"] or 0) >= 100, "the memory")
    assert b" of 20M  0." in lab.run(job, command="jobs")[1]
    (running,) = tasks(lab, job)
    (lab.directory / "go").touch()
    lab.run("--job", job, command="wait")
    for task in (running, *tasks(lab, job)):
        assert (task["cpus"], task["gpu_use_percent"], task["peak_memory_mb"] >= 100) == (2, None, True)
        assert 0.3 < task["cpus_used"] * task["run_s"] < 1.5


def test_use_of_a_docker_container_is_unknown_and_not_that_of_its_client(lab, submit):
    (docker := lab.directory / "docker").write_text(f"#!/bin/sh\n[ $1 != run ] || {{ {WAITING}; }}\n")
    docker.chmod(0o755)
    job = submit("--", str(docker), "run", "image")
    (running,) = tasks(lab, job)
    (lab.directory / "go").touch()
    lab.run("--job", job, command="wait")
    assert [(task["cpus_used"], task["peak_memory_mb"]) for task in (running, *tasks(lab, job))] == [(None, None)] * 2
