"""The job commands and Python's `submit`, on two nodes of one machine. `tests/system/queue` has the faults."""

import getpass
import json
import os
import pickle
import resource
import stat
import sys
from pathlib import Path

import pytest
from shoal.agent import Job, NotReserved, ShoalError, submit
from shoal.agent.cli import main
from shoal.agent.errors import BadArgument, DeadlinePassed
from shoal.agent.jobs.model.keeper_messages import LEFTOVER_PROCESSES_WARNING

# Runs until a signal, and says when that comes.
PATIENT = "trap 'echo saving; sleep 0.3; echo saved; exit' TERM; echo up; while :; do sleep 0.05; done 2>/dev/null"


@pytest.fixture
def shoal(lab, monkeypatch, capfd):
    """Runs a command in this process, as the user of the lab. Returns its exit code, output and errors."""
    for name in ("SHOAL_API_SOCKET", "SHOAL_SSH", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, lab.variables[name])
    monkeypatch.chdir(lab.directory)

    def shoal(line, *more):
        try:
            code = main([*line.split(), *more])
        except SystemExit as refusal:
            code = refusal.code
        return code, *capfd.readouterr()

    yield shoal
    shoal("cancel --all")


def submitted(shoal, line, *more):
    code, out, err = shoal(f"submit {line}", *more)
    assert (code, err) == (0, "")
    return Job(out)


def states(job):
    return [task["state"] for task in job.tasks()]


def test_retry_reruns_only_the_failed_task_of_an_array_job(shoal):
    script = 'echo "$SHOAL_JOB $SHOAL_TASK {} {{}} $SHOAL_ATTEMPT"; [ {}$SHOAL_ATTEMPT != 21 ]'
    job = submitted(shoal, "--gpus 1 --memory 1GiB --array 0-4,9 --name sweep -- sh -c", script)
    assert shoal(f"wait --job {job}")[:2] == (1, f"{job}: 5 done, 1 failed; {job}_2: exit code 1\n")
    assert f"{job}_2: exit code 1" in shoal("jobs")[1].splitlines()[-1]
    tasks = json.loads(shoal(f"jobs {job} -o json")[1])["jobs"]
    assert [(task["id"], task["exit_code"]) for task in tasks] == [
        (f"{job}_{n}", int(n == 2)) for n in (0, 1, 2, 3, 4, 9)
    ]
    assert all(task["submitted_at"] <= task["started_at"] <= task["ended_at"] for task in tasks)
    assert {(task["name"], task["memory_mb"], task["peak_memory_mb"] > 0) for task in tasks} == {("sweep", 1024, True)}
    assert shoal(f"logs {job}_9")[1] == Path(tasks[-1]["log"]).read_text() == f"{job} 9 9 {{}} 1\n"
    assert shoal(f"retry {job}")[1] == f"{job}: 1 task will run again\n"
    assert shoal(f"wait --job {job}")[0] == 0
    assert [task["attempt"] for task in job.tasks()] == [1, 1, 2, 1, 1, 1]
    assert shoal(f"logs {job}_2 --attempt 1")[1] == f"{job} 2 2 {{}} 1\n"
    assert shoal(f"logs {job} --attempt 2")[1].partition(" <==\n")[2] == shoal(f"logs {job}_2")[1]
    assert "there is no attempt 3" in shoal(f"logs {job} --attempt 3")[2]
    assert (job.log(2, attempt=1), job.log(attempt=2)) == (f"{job} 2 2 {{}} 1\n", job.log(2))
    for attempt, problem in ((3, "there is no attempt 3"), (0, "from 1"), ("1", "from 1")):
        with pytest.raises(ShoalError, match=problem):
            job.log(attempt=attempt)
    code, printed, error = shoal(f"retry {job}")
    assert (bool(code), printed, f"no task will run again ({job}: 6 done)" in error) == (True, "", True)


def test_retry_of_a_step_reruns_the_pipeline_also_if_the_later_steps_are_named(shoal, tmp_path):
    first = submitted(shoal, "-- sh -c", f"until [ -e {tmp_path}/go ]; do sleep 0.05; done; [ $SHOAL_ATTEMPT = 2 ]")
    second = submitted(shoal, f"--after {first} -- true")
    third = submitted(shoal, f"--after {second} -- true")
    (tmp_path / "go").touch()
    assert not third.wait(45)
    printed = "".join(f"{job}: 1 task will run again\n" for job in (first, second, third))
    assert shoal(f"retry {first} {second}") == (0, printed, "")
    assert third.wait(45)


def test_each_line_option_handles_bom_and_crlf_and_passes_a_line_as_one_argument(shoal, lab):
    lines = ["a b", "$(touch pwned); 'x'", "-n {}", "ü"]
    (lab.directory / "lines").write_bytes(("\ufeff" + "\r\n\r\n".join(lines) + "\r\n  \r\n").encode())
    job = submitted(shoal, "--on away --each-line lines -- printf [%s] {}")
    assert (job.wait(45), job.log()) == (True, "".join(f"[{line}]" for line in lines))
    assert [task["line"] for task in job.tasks()] == lines


@pytest.mark.parametrize(
    ("line", "code", "word"),
    [
        ("--each-line missing -- true", 2, "missing: No such file"),
        ("--each-line ssh -- sh -ec echo{}", 2, '"$SHOAL_TASK"'),
        ("--array 5-1 -- true", 2, "'5-1'"),
        ("--array 0-99999999999 -- true", 2, "more than 100000 tasks"),
        ("--array 1 --each-line ssh -- true", 2, "not both"),
        ("--after 999999 -- true", 2, "no job 999999"),
        ("--after soon -- true", 2, "'soon' is no id"),
        ("--log {jbo}.log -- true", 2, "{job}"),
        ("--gpus 1.5 -- true", 2, "1.5"),
        ("--gpus 3 -- true", 3, "no node can give"),
        ("--on nowhere -- true", 3, "nowhere"),
    ],
)
def test_invalid_submit_options_are_refused_and_nothing_is_queued(shoal, line, code, word):
    before = shoal("jobs -o name")[1]
    result = shoal(f"submit {line}")
    assert (*result[:2], word in result[2], shoal("jobs -o name")[1]) == (code, "", True, before), result[2]


def test_jobs_shows_the_command_and_notes_a_script_edited_after_submit(shoal, lab):
    (lab.directory / "grow.sh").write_text('touch grow.sh; [ "$1" != 2 ] || echo "# edited" >>grow.sh\n')
    job = Job(shoal("submit --on away --gpus 1 --time 90m --array 1-3%1 -- sh grow.sh {}")[1])
    assert job.wait(45)
    tasks = job.tasks()
    assert [task["edited_script"] for task in tasks] == [None, None, "grow.sh"]
    assert (tasks[0]["command"], tasks[0]["time_s"]) == (["sh", "grow.sh", "{}"], 5400)
    assert (tasks[0]["directory"], len(tasks[0]["gpus"])) == (str(lab.directory), 1)
    assert "grow.sh was edited after submit" in shoal("jobs")[1].splitlines()[-1]
    shown = " ".join(shoal(f"jobs {job}")[1].split())
    assert shown.endswith(f"command sh grow.sh '{{}}' directory {lab.directory} amounts 1 GPU time limit 1:30:00")


def test_submit_warns_about_ignored_sbatch_directives(shoal, lab):
    (lab.directory / "slurm.sh").write_text("#!/bin/sh\n#SBATCH --gpus=1\nexit 1\n")
    _, out, err = shoal("submit -- sh slurm.sh")
    assert "only this reads them: shoal submit slurm.sh" in err
    Job(out).wait(45)
    assert f"is cancelled: job {Job(out)}, which it needs" in shoal(f"submit --after {out} -- true")[2]


def test_cancel_stops_running_tasks_gracefully_and_cancels_waiting_and_dependent_jobs(shoal, lab, eventually):
    job = submitted(shoal, "--on away --gpus 2 --array 1-3 --name long -- sh -c", PATIENT)
    later = submitted(shoal, f"--after {job} -- true")
    eventually(lambda: job.log(1) == "up\n" and "no limit" in job.tasks()[1]["reason"], "a running and a waiting task")
    assert later.tasks()[0]["reason"] == f"waiting for job {job}"
    assert f"{job}_2@home" in shoal("claims --all")[1]
    assert shoal("cancel --name long")[1].startswith(f"{job} cancelled: 3 tasks")
    assert shoal(f"logs {job}_1 --follow")[1] == "up\nsaving\nsaved\n"
    assert (job.wait(45), states(job), states(later), lab.claims()) == (False, ["cancelled"] * 3, ["cancelled"], [])
    assert shoal(f"cancel {job}")[:2] == (0, f"{job} has already ended\n")
    assert shoal("cancel 999999")[0] == shoal("cancel no-such-claim")[0] == 3


def test_cancel_by_claim_id_stops_an_exec_command_gracefully(shoal, lab):
    process = lab.start("--on", "away", "sh", "-c", PATIENT)
    assert process.stdout.readline() == b"up\n"
    assert shoal("cancel", lab.claims()[0]["claim_id"])[0] == 0
    out, err = process.communicate(timeout=45)
    assert (out, err.decode()) == (b"saving\nsaved\n", f"shoal: the job was cancelled by {getpass.getuser()}@home\n")
    assert process.returncode != 0


def test_time_limit_stops_each_attempt_with_exit_code_124(shoal, lab):
    job = submitted(shoal, "--time 0.5s --grace 5 --retries 1 -- sleep 300")
    assert lab.run("--on", "away", "--time", "0.5s", "sleep", "300") == (
        124, b"", b"shoal: the job reached its time limit of 0.5s\n"
    )  # fmt: skip
    job.wait(45)
    assert [(task["state"], task["exit_code"], task["attempt"]) for task in job.tasks()] == [("timeout", 124, 2)]


def test_max_running_and_after_options_run_tasks_in_order(shoal, lab):
    script = "mkdir alone && echo {} >>order && rmdir alone"
    first = submitted(shoal, "--array 1-4 --max-running 1 -- sh -c", script)
    last = submitted(shoal, f"--after {first} -- cat order")
    assert (last.wait(45), last.log()) == (True, "1\n2\n3\n4\n")


def test_array_tasks_get_their_claims_in_index_order_when_all_tasks_fit(shoal, lab, eventually):
    job = submitted(shoal, "--array 1-4 --on home --cpus 0.1 -- sleep 300")
    eventually(lambda: [task["state"] for task in job.tasks()] == ["running"] * 4)
    claims = sorted(lab.claims(), key=lambda claim: claim["fence"])
    assert [claim["job"].partition("_")[2] for claim in claims] == [*"1234"]


def test_gang_copies_write_separate_logs_and_one_failure_stops_all_copies(shoal):
    script = (
        'echo "$RANK/$WORLD_SIZE $MASTER_PORT"; [ $RANK = 0 ] && exec sleep 300; until [ -s 0.out ]; do :; done; exit 9'
    )
    job = submitted(shoal, "--gpus 2 --copies 2 --distributed --log {rank}.out -- sh -c", script)
    job.wait(45)
    (task,) = job.tasks()
    assert (task["state"], task["exit_code"], task["reason"][:10]) == ("failed", 9, "copy 1 on ")
    first, second = (Path(f"{rank}.out").read_text().split() for rank in range(2))
    assert (first[0], second[0], first[1]) == ("0/2", "1/2", second[1])


def test_log_file_shared_by_array_tasks_is_printed_only_once(shoal):
    job = submitted(shoal, "--on home --array 1-2 --max-running 1 --log shared.log -- echo {}")
    assert (job.wait(45), job.log(), shoal(f"logs {job}")[1].count("2\n")) == (True, "1\n2\n", 1)


def test_a_job_runs_although_an_earlier_run_of_its_name_took_more_memory_than_its_node_has(shoal, lab):
    lab.home.call("observe_own", {"node": "home", "task": {"workload_class": "leaky"}, "peak_ram_mb": 64_000})
    assert submitted(shoal, "--on home --name leaky -- true").wait(45)


@pytest.mark.big
def test_tasks_run_on_another_node_when_opening_the_log_file_hangs_on_a_node(shoal, lab):
    os.mkfifo(lab.directory / "hangs.away")
    job = submitted(shoal, "--gpus 2 --array 1-3 --log hangs.{node} -- sleep 1")
    assert job.wait(90)
    assert {(task["node"], task["attempt"]) for task in job.tasks()} == {("home", 1)}


def test_a_job_on_another_node_has_the_callers_umask_limits_and_threads(lab):
    report = "umask; ulimit -S -n; echo $OMP_NUM_THREADS $((SHOAL_PORT > 1024))"
    how = {"variables": {"OMP_NUM_THREADS": "1"}, "umask": 0o007}
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (777, hard))
    try:
        process = lab.start("--on", "away", "--cpus", "8", "sh", "-c", report, **how)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert process.communicate(timeout=45)[0] == b"0007\n777\n1 1\n"


def test_python_api_can_submit_await_and_cancel_jobs_and_read_their_logs(shoal, lab):
    program = "import os, sys; print(sys.argv[1], os.environ['LR'])"
    job = submit(
        [sys.executable, "-Sc", program, "{}"], array=range(4), gpus=1, time="2h", env={**os.environ, "LR": "3"}
    )
    assert (job.wait(45), pickle.loads(pickle.dumps(job)).log(3)) == (True, "3 3\n")
    endless = submit(["sleep", 300], after=job)
    with pytest.raises(DeadlinePassed):
        endless.wait(0.1)
    endless.cancel()
    assert (endless.wait(45), states(endless)) == (False, ["cancelled"])
    with pytest.raises(NotReserved):
        submit(["true"], gpus=3)
    with pytest.raises(BadArgument, match="list of texts"):
        submit("python train.py")
    private = [path for path in Path(lab.variables["XDG_STATE_HOME"]).glob("shoal/jobs/*/*") if path.is_file()]
    assert {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in private} == {0}


def test_corrupt_job_database_is_set_aside_with_a_warning(shoal, lab, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    own = tmp_path / "shoal/jobs" / lab.home.call("hello")["node_id"]
    own.mkdir(parents=True)
    (own / "jobs.sqlite").write_bytes(b"precious")
    code, _, err = shoal("jobs")
    assert (code, "a damaged store of jobs was set aside" in err) == (0, True)
    assert [path.read_bytes() for path in own.glob("jobs.sqlite.damaged-*")] == [b"precious"]


def test_stopped_leftover_processes_are_reported_in_the_task_reason_but_not_in_the_log(shoal):
    script = "nohup sleep 300 >/dev/null 2>&1 & [ {} != 2 ] || { kill $!; wait; exit 0; }; exit {}"
    job = submitted(shoal, "--array 0-2 -- sh -c", script)
    job.wait(60)
    assert [(task["state"], task["exit_code"], task["reason"]) for task in job.tasks()] == [
        ("done", 0, LEFTOVER_PROCESSES_WARNING),
        ("failed", 1, f"exit code 1; {LEFTOVER_PROCESSES_WARNING}"),
        ("done", 0, None),
    ]
    assert [shoal(f"logs {job}_{task}")[1].count(LEFTOVER_PROCESSES_WARNING) for task in range(3)] == [0, 0, 0]


def test_exec_warns_once_about_background_processes_left_by_a_script(lab, node):
    code, _, err = lab.run("--on", node, "--", "sh", "-c", "sleep 300 &")
    assert (code, err.decode()) == (0, f"shoal: warning: {LEFTOVER_PROCESSES_WARNING}\n")


@pytest.mark.parametrize("command", ["exec", "submit"])
@pytest.mark.usefixtures("shoal")
def test_only_a_terminal_gets_the_hint_about_torchruns_threads(lab, command):
    def run(**how):
        # The shell runs `true`, and ignores the other words.
        words = "--on home --cpus 4 -- sh -c true torchrun --nproc-per-node 2 train.py"
        code, out, err = lab.run(*words.split(), command=command, variables={"OMP_NUM_THREADS": ""}, **how)
        assert code == 0
        assert command == "exec" or Job(out.decode()).wait(45)
        return err

    assert run() == b""
    ours, theirs = os.openpty()
    with os.fdopen(ours, "rb", buffering=0) as terminal, os.fdopen(theirs, "wb", buffering=0) as errors:
        run(stderr=errors)
        errors.write(b"\n")  # so that the read ends if there is no hint
        assert b"to share the CPUs among 2 ranks, set OMP_NUM_THREADS=2" in terminal.readline()
