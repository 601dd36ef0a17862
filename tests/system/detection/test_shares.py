"""Real jobs in shares of a simulated card: their variables, their use, and who is warned."""

import getpass
import sys

import pytest
from fake_nvidia import NOT_SUPPORTED, gpu
from job_user import JobUser

GROWING = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
# Prints its pid, and exits with the code that it reads, or that appears in the file `code`.
HELD = ["sh", "-c", "echo $$; until [ -s code ]; do sleep 0.05; done; exit $(cat code)"]
TOO_MUCH = "the job took 70000MiB of GPU memory, but had claimed 10240MiB; raise --gpu-memory to 69GiB"


@pytest.fixture
def card(machine, directory, system_helpers):
    agent, driver = machine(gpu(0, utilisation=0), gpu(1))
    with JobUser(agent, directory, system_helpers[1]()) as user:
        yield user, driver


def started(user, eventually, *words):
    job = user.submit(*words, "--", *HELD)
    return job, int(eventually(lambda: user.log(job).split()[-1:], "the job's pid")[0])


def test_share_tells_libraries_to_grow_but_not_in_a_whole_gpu_that_it_claims_in_turn(card):
    user, _ = card

    def growing(*words, **variables):
        found = dict(line.partition("=")[::2] for line in user.run("exec", *words, "env", **variables).stdout.split())
        return {name: found[name] for name in GROWING if name in found}

    assert growing("--gpus", "0.25", "--") == GROWING
    nested = (sys.executable, "-m", "shoal.agent.cli", "exec", "--gpus", "1", "--")
    own = {"TF_FORCE_GPU_ALLOW_GROWTH": "true"}
    assert growing("--gpu-memory", "10GiB", "--", *nested, **own) == own
    assert GROWING.items() <= user.agent.call("claim", {"claim_id": "by-hand", "gpus": 0.5})["env"].items()


def test_job_above_its_share_is_warned_at_once_and_its_failed_neighbour_is_told(card, eventually):
    user, driver = card
    # The lease is so long that no regular renewal brings the warning.
    job, pid = started(user, eventually, "--gpu-memory", "10GiB", "--ttl", "1h")
    neighbour = user.start("exec", "--gpu-memory", "40GiB", "--", "sh", "-c", "echo $$; read x")
    neighbour.stdout.readline()
    driver.set(gpu(0, used=70_000, processes=[[pid, 70_000]]), gpu(1))

    told = f"GPU 0 had only 11.6G for the job, because job {job} of {getpass.getuser()} held 68.4G in a share of 10.0G"
    assert told in neighbour.communicate()[1]
    eventually(lambda: TOO_MUCH in user.log(job), "the warning in the log")
    assert user.tasks(job)[0]["warnings"] == [TOO_MUCH]
    for words in (["jobs"], ["jobs", "--everyone"]):
        assert "58.4G above its GPU share" in user.run(*words).stdout

    (user.directory / "code").write_text("0")
    assert user.run("wait", "--job", job).returncode == 0
    assert [(task["reason"], task["peak_gpu_memory_mb"]) for task in user.tasks(job)] == [(TOO_MUCH, 70_000)]


def test_warning_stays_out_of_a_log_that_the_user_has_named(card, eventually):
    user, driver = card
    job, pid = started(user, eventually, "--gpu-memory", "10GiB", "--log", "result.csv")
    driver.set(gpu(0, used=70_000, processes=[[pid, 70_000]]), gpu(1))
    assert user.tasks(job)[0]["warnings"] == [TOO_MUCH]
    (user.directory / "code").write_text("0")
    user.run("wait", "--job", job)
    assert (user.directory / "result.csv").read_text() == f"{pid}\n"


@pytest.mark.parametrize("fault", [0, NOT_SUPPORTED])
def test_shares_of_one_card_each_show_their_own_utilisation_or_none(card, eventually, fault):
    user, driver = card
    (busy, busy_pid), (idle, idle_pid) = (started(user, eventually, "--gpus", "0.25") for _ in range(2))
    processes = {"processes": [[busy_pid, 1000], [idle_pid, 1000]], "loads": [[busy_pid, 90]]}
    driver.set(gpu(0, used=2000, utilisation=90, **processes), gpu(1), nvmlDeviceGetProcessUtilization=fault)
    if not fault:  # The mean includes the time before the job had load.
        eventually(lambda: 0 < user.tasks(busy)[0]["gpu_use_percent"] <= 90, "the busy share's use")
    assert user.tasks(idle)[0]["gpu_use_percent"] == (None if fault else 0)
