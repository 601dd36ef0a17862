"""An administrator's cancel, a home that fails or holds no socket, and a node that comes back with a new id."""

import shutil

import pytest

pytestmark = [pytest.mark.root, pytest.mark.big, pytest.mark.xdist_group("queue_users")]
HELD = "sh -c 'echo $SHOAL_TASK >>began; until [ -e go ]; do sleep 0.05; done'"


def states(machine, job, user="ann"):
    return [task["state"] for task in machine.tasks(job, user)]


def test_administrator_can_cancel_a_job_by_the_id_that_the_gpus_command_shows(site):
    site.alpha.submit("--on beta --gpus 1 --array 1-5 -- sleep 300")
    site.alpha.submit("--on gamma --gpus 1 -- sleep 300", "bob")
    site.wait_until(lambda: len(site.claims()) == 3, "the claims")
    assert "job 1_2@alpha" in site.beta.run("shoal gpus", "root").stdout
    assert site.beta.run("shoal cancel 1_2@alpha", "bob", check=False).returncode
    site.beta.run("shoal cancel 1_2@alpha", "root")
    site.wait_until(lambda: states(site.alpha, "1") == ["running", "cancelled", "running", "waiting", "waiting"], "one")
    assert "ann and bob each have a job 1@alpha" in site.beta.run("shoal cancel 1@alpha", "root", check=False).stderr
    site.beta.run("shoal cancel 1@alpha --user ann", "root")
    assert {task["state"] for task in site.alpha.wait("1")} == {"cancelled"}
    assert states(site.alpha, "1", "bob") == ["running"]


def test_administrator_on_another_node_can_requeue_a_task_whose_sent_checkpoint_then_returns(site):
    site.alpha.run("mkdir work")
    (site.home() / "work/train.sh").write_text(
        "trap 'echo $SHOAL_ATTEMPT >>saved; exit' TERM; echo up; [ -e saved ] || while :; do sleep 0.1; done"
    )
    site.alpha.run("cd work; shoal submit --on beta --gpus 0.5 --send . --fetch saved -- sh train.sh")
    site.wait_until(lambda: "up" in site.alpha.run("shoal logs 1", check=False).stdout, "the job's start")
    assert "only ann or an administrator" in site.gamma.run("shoal cancel --requeue 1@alpha", "bob", check=False).stderr
    site.gamma.run("shoal cancel --requeue 1@alpha", "root")
    (task,) = site.alpha.wait("1")
    assert (task["state"], task["attempt"], task["evictions"]) == ("done", 2, 1)
    assert (site.home() / "work/saved").read_text() == "1\n"


def test_preemptible_shares_yield_to_another_user_only_as_far_as_needed(site):
    site.alpha.submit("--on beta --gpus 0.5 --preemptible --array 1-4 -- sleep 300")
    site.wait_until(lambda: states(site.alpha, "1") == ["running"] * 4, "ann's tasks")
    site.gamma.submit("--on beta --gpus 1 -- sleep 300", "bob")
    site.wait_until(lambda: states(site.gamma, "1", "bob") == ["running"], "bob's job")
    site.wait_until(lambda: sorted(states(site.alpha, "1")) == ["running"] * 2 + ["waiting"] * 2, "ann's victims")
    reasons = [task["reason"] for task in site.alpha.tasks("1") if task["evictions"]]
    assert [reason.partition(";")[0] for reason in reasons] == [
        "attempt 1: evicted from beta for job 1 of bob: it is preemptible"
    ] * 2


def test_job_array_continues_after_the_home_directory_fails_and_is_remounted(site):
    if not shutil.which("bindfs"):
        pytest.skip("needs bindfs")
    state = site.home() / ".local"
    site.alpha.run(f"mkdir {state} {site.local}/state")
    mount = f"bindfs -o allow_other,nonempty {site.local}/state {state}"
    site.alpha.run(mount, "root")
    job = site.alpha.submit(f"--on beta --gpus 2 --array 1-3 -- {HELD}")
    site.wait_until((site.home() / "began").exists, "the first task")
    queues = site.alpha.processes("queue")
    (keeper,) = site.beta.processes("keeper")
    assert site.alpha.kill("bindfs")
    (site.home() / "go").touch()
    # The next task's keeper may exist already, because the queue prepares a task before it stores the attempt.
    site.wait_until(lambda: keeper not in site.beta.processes("keeper"), "its end")
    site.alpha.run(f"umount --lazy {state}; {mount}", "root")
    try:
        site.wait_until(lambda: (site.home() / "began").read_text() == "1\n2\n3\n", "the others")
        assert [task["state"] for task in site.alpha.wait(job)] == ["done"] * 3
        assert site.alpha.processes("queue") == queues
    finally:
        site.alpha.run(f"umount --lazy {state}", "root")


def test_jobs_complete_when_the_queue_state_directory_is_on_sshfs(site):
    if not shutil.which("sshfs"):
        pytest.skip("needs sshfs")
    state = site.home() / ".local"
    site.alpha.run(f"mkdir {state} far")
    ssh = f"IdentityFile={site.directory}/ann,UserKnownHostsFile={site.home()}/.ssh/known_hosts"
    server = next(
        path for path in ("/usr/lib/openssh/sftp-server", "/usr/libexec/openssh/sftp-server") if shutil.which(path)
    )
    site.alpha.run(f"sshfs -o allow_other,{ssh},sftp_server={server} ann@beta:far {state} >/dev/null 2>&1", "root")
    try:
        job = site.alpha.submit("--on alpha --array 1-2 -- true")
        assert [task["state"] for task in site.alpha.wait(job)] == ["done"] * 2
    finally:
        site.alpha.run(f"umount --lazy {state}", "root")


def test_jobs_submitted_under_an_old_node_id_continue_and_can_be_taken_over(own_site):
    site, alpha = own_site, own_site.alpha
    job = alpha.submit(f"--on beta --gpus 2 --array 1-3 -- {HELD}")
    site.wait_until((site.home() / "began").exists, "the first task")
    old_id = alpha.call("status")["node_id"]
    alpha.kill_agent()
    shutil.rmtree(site.directory / "alpha/state")
    alpha.start_agent()
    site.wait_until(lambda: not alpha.run("shoal status", check=False).returncode, "the agent", 120)
    site.wait_until(
        lambda: site.gamma.call("show", {"node": old_id})["node"]["state"] == "dead", "the old id's end", 120
    )
    # Until alpha has heard of that end too, it asks the old id for the job, and shows the task as unknown.
    site.wait_until(lambda: states(alpha, job) == ["running", "waiting", "waiting"], "the earlier queue's answer")
    site.gamma.run(f"shoal cancel {job}_3")
    alpha.switch_off()
    alpha.boot()
    site.wait_until(lambda: not alpha.run("shoal show beta", check=False).returncode, "the cluster", 120)
    assert "alpha has come back with a new id; to go on" in alpha.run("shoal jobs").stderr
    assert alpha.submit("-- true") == "2"
    alpha.run("shoal jobs --take-over alpha")
    (site.home() / "go").touch()
    assert [(task["id"], task["state"]) for task in site.gamma.wait(f"{job}@alpha")] == [
        ("1_1@alpha", "done"), ("1_2@alpha", "done"), ("1_3@alpha", "cancelled"),
    ]  # fmt: skip
    assert (site.home() / "began").read_text() == "1\n2\n"
