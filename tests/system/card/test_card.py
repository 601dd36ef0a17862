"""Whole cards, shares, foreign programs and crashes, on a real NVIDIA card."""

import os
import signal
import subprocess

import pytest


def holding_pid(user, job, eventually):
    return int(eventually(lambda: user.log(job).partition("holding ")[2].strip(), "the job's memory"))  # noqa: PLW0108 - the log is read anew each time


def card_state(user):
    return user.agent.call("gpus")["gpus"][0]["state"]


def test_doctor_finds_that_a_job_sees_the_claimed_card(user):
    done = user.run("doctor", "--gpus")
    assert done.returncode == 0, done.stdout + done.stderr


def test_tasks_that_fill_the_card_follow_each_other(user, program, card_mb):
    job = user.submit("--gpus", 1, "--array", "1-3", "--", *program("hold", card_mb * 8 // 10, 0))
    user.run("wait", "--job", job)
    assert [task["state"] for task in user.tasks(job)] == ["done"] * 3


def test_card_of_a_killed_job_goes_whole_to_the_next(user, program, card_mb, eventually):
    first, second = (user.submit("--gpus", 1, "--", *program("hold", card_mb * 8 // 10, s, "busy")) for s in (300, 0))
    os.kill(holding_pid(user, first, eventually), signal.SIGKILL)
    assert user.run("wait", "--job", second).returncode == 0, user.log(second)


def test_foreign_program_keeps_the_card_busy_until_it_exits(user, program, card_mb, eventually):
    with subprocess.Popen(program("hold", card_mb // 4, 300), stdout=subprocess.PIPE) as foreign:
        foreign.stdout.readline()
        refused, state = user.run("exec", "--gpus", 1, "--", "true"), card_state(user)
        foreign.kill()
    assert (refused.returncode, state) == (3, "busy")
    eventually(lambda: card_state(user) == "free", "the free card")


@pytest.mark.parametrize("library", ["torch", "jax", "cupy"])
def test_library_stays_in_its_share_and_leaves_the_rest_to_a_neighbour(user, program, card_mb, library):
    small = user.start("exec", "--gpu-memory", "3GiB", "--", *program("small", library, library=library))
    assert small.stdout.readline() == "holding\n", small.stderr.read()
    large = user.run("exec", "--gpus", 0.6, "--", *program("hold", card_mb // 2, 0))
    assert large.returncode == 0, large.stderr
    assert "raise --gpu-memory" not in small.communicate()[1]


def test_job_above_its_share_is_warned_and_named_to_the_neighbour_that_fails(user, program, card_mb, eventually):
    neighbour = user.submit("--gpus", 0.6, "--", *program("hold", card_mb // 2, 0, "late"))
    eventually(lambda: user.tasks(neighbour)[0]["state"] == "running", "the neighbour")
    greedy = user.submit("--gpus", 0.1, "--", *program("hold", card_mb * 6 // 10, 300))
    eventually(lambda: "raise --gpu-memory to" in user.log(greedy), "the warning")
    (user.directory / "go").touch()
    user.run("wait", "--job", neighbour)
    assert f"because job {greedy} of " in user.tasks(neighbour)[0]["reason"]
    assert user.tasks(greedy)[0]["state"] == "running"


def test_busy_and_idle_shares_each_show_their_own_use(user, program, eventually):
    busy, idle = (user.submit("--gpus", 0.4, "--", *program("hold", 1024, 20, mode)) for mode in ("busy", "idle"))
    for job in (busy, idle):
        user.run("wait", "--job", job)
    (of_busy,), (of_idle,) = user.tasks(busy), user.tasks(idle)
    assert (of_busy["gpu_use_percent"] > 50, of_idle["gpu_use_percent"] < 5) == (True, True), (of_busy, of_idle)
    assert 1024 < of_idle["peak_gpu_memory_mb"] < 2048


def test_entered_command_can_use_the_card_of_its_job(user, program, eventually):
    job = user.submit("--gpus", 1, "--", *program("hold", 256, 300))
    holding_pid(user, job, eventually)
    entered = user.run("exec", "--job", job, "--", *program("hold", 256, 0))
    assert (entered.returncode, entered.stdout.split()[0]) == (0, "holding"), entered.stderr


def test_torchrun_starts_nccl_without_further_options(user, program):
    python, script = program("all_reduce", library="torch")
    done = user.run("exec", "--gpus", 1, "--distributed", "--", python, "-m", "torch.distributed.run", script)
    assert "sum 1" in done.stdout, done.stderr
