"""`--send` and `--fetch` through a real sshd. The project and shoal's state are on alpha's own disk."""

import hashlib
import json
import os
import random
import re
import shutil
import sys
import time

import pytest

pytestmark = pytest.mark.root


class Project:
    """A folder that only alpha has. `path` is where the test sees it."""

    def __init__(self, site):
        self.site, self.path, self.inside = site, site.alpha.disk / "project", site.local / "project"
        self.work = site.home() / ".local/state/shoal/work"
        site.alpha.run(f"mkdir {self.inside}")

    def run(self, script, *, check=True):
        prefix = f"cd {self.inside}; export XDG_STATE_HOME={self.site.local}/state"
        return self.site.alpha.run(f"{prefix}; {script}", check=check)

    def submit(self, words):
        return self.run(f"shoal submit {words}").stdout.strip()

    def wait(self, job):
        self.run(f"shoal wait --job {job} --timeout 100 || [ $? = 1 ]")
        return json.loads(self.run(f"shoal jobs -o json {job}").stdout)["jobs"]

    def read(self, folder=""):
        return {path.name: path.read_bytes().decode("latin-1") for path in (self.path / folder).iterdir()}


@pytest.fixture
def project(site):
    yield Project(site)
    site.wait_until(lambda: not site.alpha.kill(), "the end of the queue")
    logs = [path.read_text() for path in site.alpha.disk.glob("state/shoal/jobs/*/queue.log")]
    for machine in site.machines:
        for folder in machine.disk.iterdir():
            shutil.rmtree(folder)
    assert "Traceback" not in "".join(logs), logs


def test_a_node_with_another_script_is_skipped_but_a_waiting_job_may_be_edited(project, site):
    for machine, word in ((site.alpha, "new"), (site.beta, "old")):
        machine.run(f"mkdir -p {project.inside}; echo 'echo {word}' >{project.inside}/job.sh")
    refusal = project.run("shoal exec --on beta -- sh job.sh", check=False)
    assert (refusal.returncode, refusal.stdout) == (5, "")
    assert "job.sh on beta differs from yours; --send ." in refusal.stderr
    (task,) = project.wait(project.submit("--on beta -- sh job.sh"))
    assert (task["state"], task["attempt"], "differs from yours" in task["reason"]) == ("failed", 0, True)

    gate = project.submit("--on alpha -- sh -c 'until [ -e go ]; do sleep 0.05; done'")
    job = project.submit(f"--on beta --after {gate} -- sh job.sh")
    project.run("echo 'echo old' >job.sh; touch go")
    assert project.wait(job)[0]["state"] == "done"

    # A retry accepts the script as it is then, whatever becomes of it afterwards.
    site.beta.run(f"echo 'echo mended' >{project.inside}/job.sh")
    site.beta.run("shoal cordon", "root")
    project.run(f"echo 'echo mended' >job.sh; shoal retry {task['id']}; echo 'echo later' >job.sh")
    site.beta.run("shoal uncordon", "root")
    assert project.wait(task["id"])[0]["state"] == "done"


@pytest.mark.parametrize("node", ["alpha", "beta"])
def test_exec_runs_in_a_private_copy_and_fetches_after_a_failure(project, node):
    project.run("echo 'cat in >result; touch other; pwd; exit 7' >job.sh; echo data >in; touch .env")
    done = project.run(f"shoal exec --on {node} --send . --fetch result -- sh $PWD/job.sh", check=False)
    assert (done.returncode, project.read()["result"], "other" in project.read()) == (7, "data\n", False)
    kept = re.search(rf"kept in {node}:(.*): other", done.stderr)[1]
    again = project.run(f"shoal exec --on {node} --send . -- sh -c 'pwd; ls {kept}'")
    assert again.stdout == f"{done.stdout}other\n"
    assert "not sent: .env" in done.stderr


def test_the_copy_has_the_chosen_files_with_their_links_modes_and_times(project):
    project.run("mkdir -p data venv .aws; touch data/set venv/pyvenv.cfg .aws/key .env; echo data >.gitignore")
    project.run("echo x >a; chmod 750 a; touch -d @5 a; ln -s $PWD/a inner; ln -s /etc/hosts outer")
    listing = "find . -type f | sort; readlink inner outer; stat -c %a,%Y a; cp -p a b"
    done = project.run(f"shoal exec --on beta --send . --send .env --fetch b -- sh -c '{listing}'")
    assert done.stdout.split() == ["./.env", "./.gitignore", "./a", "a", "/etc/hosts", "750,5"]
    assert "not sent: .aws, data, outer, venv;" in done.stderr
    assert project.run("stat -c %a,%Y b").stdout == "750,5\n"


def test_bad_input_is_refused_before_anything_runs(project, site):
    project.run("truncate -s 300M large; touch a")
    local = project.submit("--on alpha -- sleep 600")
    other = site.beta.submit("-- true")
    refusals = {
        "shoal exec --send .": "the largest are large",
        "shoal exec --send ..": "outside the working directory",
        "shoal exec --fetch a": "needs --send",
        f"shoal submit --send a --after {local}": "has no --send",
        "cd; shoal exec --send .": "whole home",
        f"rm large; unset XDG_STATE_HOME; shoal submit --send . --after {other}@beta": "another node's queue",
    }
    for line, words in refusals.items():
        done = project.run(f"{line} --on beta -- touch ~/ran", check=False)
        assert (done.returncode, words in done.stderr) == (2, True), done.stderr
    done = project.run('shoal exec --on beta --send a -- sh -c "touch ~/ran; cat $PWD/a"', check=False)
    assert (done.returncode, "leads to the node's own files" in done.stderr) == (2, True)
    assert not (site.home() / "ran").exists()
    project.run(f"shoal cancel {local}")


def test_too_many_files_are_refused_but_a_growing_file_is_sent(project):
    project.run("mkdir many; cd many; seq 50001 | xargs touch; cd ..; truncate -s 20M log")
    done = project.run("shoal exec --on beta --send many -- true", check=False)
    assert (done.returncode, "more than 50000 files" in done.stderr) == (2, True)
    grow = "while :; do echo >>log; done >/dev/null 2>&1 & trap 'kill $!' EXIT"
    project.run(f"{grow}; shoal exec --on beta --send log -- test -s log")


def test_an_editable_install_imports_the_sent_code(project, site):
    project.run(f"{sys.executable} -m venv --without-pip ~/venv; mkdir src; echo 'print(__file__)' >src/own.py")
    project.run("echo $PWD/src >$(echo ~/venv/lib/python*/site-packages)/own.pth")
    done = project.run("shoal exec --on beta --send . -- ~/venv/bin/python -c 'import own'")
    assert done.stdout.startswith(f"{site.home()}/.local/state/shoal/work/")


def test_a_result_is_written_neither_through_a_link_nor_into_git(project):
    project.run("mkdir out elsewhere .git; ln -s ../elsewhere out/link; touch in")
    script = "mkdir -p out/link .git; touch out/link/a .git/HEAD out/b"
    done = project.run(f"shoal exec --on beta --send in --fetch . -- sh -c '{script}'", check=False)
    assert (done.returncode, "its version is out/link.shoal-" in done.stderr) == (4, True)
    assert (project.read("elsewhere"), project.read(".git"), (project.path / "out/b").exists()) == ({}, {}, True)


def test_unused_contents_expire_on_both_sides_but_not_those_of_a_waiting_job(project, site):
    stores = (site.alpha.disk / "state/shoal/files", site.home() / ".local/state/shoal/files")
    project.run("echo unused >a; echo waiting >b; echo new >c; shoal exec --on beta --send a -- true")
    gate = project.submit("--on alpha --cwd ~ -- sh -c 'until [ -e go ]; do sleep 0.05; done'")
    job = project.submit(f"--on beta --after {gate} --send b -- grep waiting b")
    for path in (path for store in stores for path in store.iterdir()):
        os.utime(path, (0, time.time() - 8 * 86400))
    project.run("shoal exec --on beta --send c -- true; touch ~/go")
    assert project.wait(job)[0]["state"] == "done"
    assert [store for store in stores if (store / hashlib.sha256(b"unused\n").hexdigest()).exists()] == []


def test_exec_exits_with_4_after_a_clash_or_a_path_that_no_copy_wrote(project):
    project.run("touch in; echo mine >result")
    line = "shoal exec --on beta --send in --fetch"
    assert project.run(f"{line} . -- sh -c 'echo job >result'", check=False).returncode == 4
    assert sorted(project.read().values()) == ["", "job\n", "mine\n"]
    assert project.run(f"{line} absent -- true", check=False).returncode == 4
    project.run(f"{line} last --copies 2 -- sh -c '[ $SHOAL_RANK = 0 ] || {{ sleep 0.5; touch last; }}'")
    assert ("last" in project.read(), [*project.work.iterdir()]) == (True, [])


def test_retries_and_later_jobs_get_what_was_fetched_after_any_end(project, site):
    project.run("echo out >.gitignore; mkdir out; echo 'echo $SHOAL_ATTEMPT >>out/steps; [ $SHOAL_ATTEMPT = 3 ]' >a.sh")
    flags = "--on beta --send . --fetch out"
    first = project.submit(f"{flags} --retries 2 -- sh a.sh")
    second = project.submit(f"{flags} --after {first} --time 2s -- sh -c 'cp out/steps out/seen; sleep 60'")
    third = project.submit(f"{flags} --after-any {second} -- sh -c 'cat out/* >all; mv all out; touch ~/up; sleep 60'")
    project.run("rm a.sh")
    site.wait_until((site.home() / "up").exists, "the third job")
    project.run(f"shoal cancel {third}")
    assert [project.wait(job)[0]["state"] for job in (first, second, third)] == ["done", "timeout", "cancelled"]
    assert project.read("out") == {"steps": "1\n2\n3\n", "seen": "1\n2\n3\n", "all": "1\n2\n3\n" * 2}
    site.wait_until(lambda: not [*project.work.iterdir()], "the removal of the copies")


def test_a_clash_fails_a_task_for_good_and_a_missing_path_fails_it_without_stopping_other_copies(project):
    project.run("touch in")
    job = project.submit("--on beta --array 1-2 --retries 3 --send in --fetch last -- sh -c 'echo {} >last'")
    done, failed = sorted(project.wait(job), key=lambda task: task["state"])
    assert (done["state"], failed["state"], failed["attempt"]) == ("done", "failed", 1)
    assert (sorted(project.read().values()), "is last.shoal-" in failed["reason"]) == (["", "1\n", "2\n"], True)

    project.run("mkdir own")
    (task,) = project.wait(project.submit("--array 5 --send in --fetch 'own/{}.txt' -- touch 'own/{}.txt'"))
    assert (task["state"], project.read("own")) == ("done", {"5.txt": ""})
    project.run("rm -r own")

    late = "--on beta --copies 2 --send in --fetch late -- sh -c '[ $SHOAL_RANK = 0 ] || { sleep 1; touch late; }'"
    assert project.wait(project.submit(late))[0]["state"] == "done"
    project.run("rm late")
    (task,) = project.wait(project.submit(f"--fetch absent {late}"))
    assert (task["state"], "did not write absent" in task["reason"], "late" in project.read()) == ("failed", True, True)


def test_python_sends_a_slurm_script_that_changes_to_its_submit_directory(project):
    project.run(r"printf '#!/bin/sh\n#SBATCH -o /dev/null\ncd $SLURM_SUBMIT_DIR && cp in out\n' >job; echo 1 >in")
    call = "shoal.submit(['./job'], node='beta', send='.', fetch=[pathlib.Path('out')]).wait(100)"
    project.run(f'{sys.executable} -c "import pathlib, shoal; assert {call}"')
    assert project.read()["out"] == "1\n"


def test_a_log_in_a_directory_that_the_node_lacks_falls_back_to_the_default(project, site):
    site.beta.run(f"touch {project.inside}")
    (task,) = project.wait(job := project.submit("--on beta --send . --log logs/a --error-log b -- sh -c 'ls /no >&2'"))
    assert (task["exit_code"], "logs/a cannot be written on beta" in task["reason"]) == (2, True)
    assert "/no" in project.run(f"shoal logs {job}").stdout
    assert task["folders"][0].startswith(f"beta:{project.work}/")
    site.beta.run(f"rm {project.inside}")


def test_retry_names_changed_files_and_resend_sends_them_with_the_batch_script(project):
    project.run(r"printf '#!/bin/sh\n#SBATCH -t 5\necho old >>out; exit 1\n' >job; echo 1 >in")
    project.wait(job := project.submit("--on beta --send . --fetch out job"))
    project.run("sed -i 's/echo old >>out; exit 1/cat in >>out/' job; echo 2 >in")
    assert "without your changes to job, in;" in project.run(f"shoal retry {job}").stderr
    project.wait(job)
    project.run(f"shoal retry --resend {job}")
    assert (project.wait(job)[0]["state"], project.read()["out"]) == ("done", "old\nold\n2\n")


def test_a_resend_that_reruns_nothing_keeps_the_snapshot_or_says_that_it_is_new(project):
    project.run("echo old >in")
    project.wait(first := project.submit("--on beta --send . -- test -e ok"))
    project.wait(job := project.submit(f"--on beta --send . --fetch out --after {first} -- cp in out"))
    project.run("echo new >in; touch ok")
    assert project.run(f"shoal retry --resend {job}", check=False).returncode
    project.run(f"shoal retry --resend {first}")
    assert (project.wait(job)[0]["state"], project.read()["out"]) == ("done", "old\n")
    assert "has your present files now" in project.run(f"shoal retry --resend {job}", check=False).stderr


def test_files_lists_kept_output_and_cleans_only_the_store(project, site):
    project.run("head -c 3000000 /dev/urandom >in; shoal exec --on beta --send in -- cp in unfetched")
    listed = json.loads(site.beta.run("shoal files --clean -o json").stdout)
    (output,) = {path.resolve() for path in project.work.glob("*/unfetched")}
    assert [(row["kind"], row["bytes"] >= 3_000_000) for row in listed["files"]] == [
        ("store", False),
        ("kept output", True),
    ]
    assert (listed["files"][1]["path"], listed["freed_bytes"] >= 3_000_000) == (str(output.parent), True)


def test_a_program_for_another_processor_is_noticed_after_it_has_arrived(project):
    project.run(r"cp /bin/true program; printf '\002\000' | dd of=program bs=1 seek=18 conv=notrunc")
    done = project.run("shoal exec --on beta,gamma --send . -- ./program", check=False)
    assert (done.returncode, "is not built for beta" in done.stderr, "skipped" in done.stderr) == (126, True, True)


@pytest.mark.parametrize(
    ("full", "words"),
    [
        ("snapshot", "cannot keep a copy of the files to send"),
        ("node", "cannot send the files to beta: No space left"),
        ("results", "cannot fetch out/large: No space left on device; look in beta:"),
    ],
)
def test_a_full_disk_is_named_and_loses_nothing(project, site, full, words):
    machine, folder = {
        "snapshot": (site.alpha, site.local / "state"),
        "node": (site.beta, site.home() / ".local"),
        "results": (site.alpha, project.inside / "out"),
    }[full]
    project.run("head -c 3000000 /dev/urandom >in; mkdir out")
    machine.run(f"mkdir -p {folder}")
    machine.run(f"mount -t tmpfs -o size=2m none {folder}", "root")
    try:
        done = project.run("shoal exec --on beta --send in --fetch out/ -- cp in out/large", check=False)
        left = machine.run(f"find {folder} -size +0 -type f").stdout
    finally:
        machine.run(f"umount -l {folder}", "root")
    assert (done.returncode != 0, words in done.stderr, left) == (True, True, ""), done.stderr
    assert len({path.resolve() for path in project.work.glob("*/out/large")}) == (full == "results")


def test_results_wait_on_the_node_while_the_submitter_is_down(project, site):
    script = "touch ~/up; until [ -e ~/go ]; do sleep 0.05; done; echo late >result"
    job = project.submit(f"--on beta --gpus 1 --send . --fetch result -- sh -c '{script}'")
    site.wait_until((site.home() / "up").exists, "the job")
    site.alpha.switch_off()
    (site.home() / "go").touch()
    site.wait_until(lambda: not site.beta.call("claims")["claims"], "the release of the claim")
    assert "job have not left beta: ~/.local/state/shoal/work/" in site.beta.run("shoal drain", "root").stderr
    site.beta.run("shoal uncordon", "root")
    site.alpha.boot()
    site.await_cluster()
    assert (project.wait(job)[0]["state"], project.read()) == ("done", {"result": "late\n"})
    site.wait_until(lambda: not site.beta.call("user_processes")["results"], "the end of the report")


def test_the_output_of_an_exec_that_loses_its_connection_stays_on_the_node(project, site):
    script = "echo kept >result; touch ~/up; sleep 60"
    start = f"shoal exec --on beta --send . --fetch result -- sh -c '{script}' &"
    done = project.run(
        f"{start} until [ -e ~/up ]; do sleep 0.05; done; pkill -KILL -P $! -x ssh; wait $!", check=False
    )
    result = project.work / re.search(r"stays in beta:\S*/(\w+)", done.stderr)[1] / "result"
    site.wait_until(lambda: not [*project.work.glob("*.sent")] and result.exists(), "the end of the relay")
    assert (done.returncode, result.read_text(), f"stays in beta:{result.parent}" in done.stderr) == (
        69,
        "kept\n",
        True,
    )


# Writes its run to the shared home, and 200 results that take a while to fetch.
WRITER = "echo $1 >>~/runs; for n in $(seq 200); do head -c 99999 in >out/$1.$n; done"


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3))])
def test_no_result_is_lost_when_the_link_the_queue_or_the_submitter_dies_in_a_transfer(project, site, seed):
    def reboot():
        site.alpha.switch_off()
        site.alpha.boot()
        site.await_cluster()

    def await_step(has_begun):
        deadline = time.monotonic() + 100
        while not has_begun():
            assert time.monotonic() < deadline
            time.sleep(0.002)
        time.sleep(draw.uniform(0, 0.05))

    draw = random.Random(seed)
    faults = [
        lambda: site.alpha.kill("ssh"),
        lambda: site.alpha.kill("queue"),
        lambda: site.beta.kill("runner"),
        reboot,
    ]
    project.run(f"mkdir out; echo '{WRITER}' >job.sh")
    expected = {}
    for number, (fault, step) in enumerate(zip(faults, draw.sample(["send", "fetch"] * 2, 4), strict=True)):
        (project.path / "in").write_bytes(content := draw.randbytes(20_000_000))
        expected |= {f"{number}.{each}": content[:99999].decode("latin-1") for each in range(1, 201)}
        line = f"shoal submit --on beta --send in --send job.sh --fetch out -- sh job.sh {number}"
        job = project.run(line).stdout.strip()
        first_result = project.path / f"out/{number}.1"
        is_sending = lambda: any(project.work.glob("*.filling")) or first_result.exists()  # noqa: B023, E731
        await_step(is_sending if step == "send" else first_result.exists)
        fault()
        visible = (
            {name: text for name, text in project.read("out").items() if name[0] != "."} if fault is reboot else {}
        )
        assert visible.items() <= expected.items()
        (task,) = project.wait(job)
        assert (task["state"], task["reason"]) == ("done", None), (number, step)
        assert project.read("out") == expected
    assert (site.home() / "runs").read_text().split() == ["0", "1", "2", "3"]
