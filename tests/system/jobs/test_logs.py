"""`shoal logs` and `Job.log`: whose bytes they give, and what they say beside them."""

import json
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pages
import psutil
import pytest
from shoal.agent import submit
from shoal.agent.cli import main

UNTIL_GO = "until [ -e go ]; do sleep 0.05; done"


@pytest.fixture
def logs(lab, monkeypatch, capfd, tmp_path):
    """Runs `shoal logs` in this process. Returns its output and errors."""
    for name in ("SHOAL_API_SOCKET", "SHOAL_SSH", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, lab.variables[name])
    monkeypatch.chdir(tmp_path)

    def logs(*words):
        assert main(["logs", *map(str, words)]) == 0
        return tuple(capfd.readouterr())

    return logs


def shell(script, **options):
    return submit(["sh", "-c", script], node="home", **options)


def test_logs_shows_only_the_jobs_own_output_when_jobs_reuse_one_log_file(logs, tmp_path):
    first = shell("echo try $SHOAL_ATTEMPT; exit 1", log="train.out", retries=1)
    first.wait(45)
    second = shell("echo one; echo two >&2; echo three", log="train.out", error_log="train.out")
    assert second.wait(45)
    assert (logs(first), logs(second)) == (("shoal: attempt 2 on home\ntry 2\n", ""), ("one\ntwo\nthree\n", ""))
    assert (tmp_path / "train.out").read_text() == "try 1\n" + first.log() + second.log()
    assert (logs(first, "-n", 1)[0], logs(second, "--tail", 2, "-f")[0]) == ("try 2\n", "two\nthree\n")


def test_logs_shows_the_output_of_a_job_that_truncated_its_log_file(logs, tmp_path, eventually):
    job = shell(f"echo no data >log; [ $SHOAL_ATTEMPT = 2 ] || exit 1; echo more; {UNTIL_GO}", log="log", retries=1)
    eventually(lambda: job.log() == "no data\nmore\n", "both lines")
    (tmp_path / "go").touch()
    for _ in range(2):
        assert (same := shell("echo no data >out", log="out")).wait(45)
    assert (job.wait(45), logs(job)[0], logs(same)[0]) == (True, "no data\nmore\n", "no data\n")


@pytest.mark.parametrize("overlaps", [False, True])
def test_logs_never_shows_the_job_that_has_overwritten_a_slurm_output_file(logs, lab, tmp_path, eventually, overlaps):
    (tmp_path / "job.sh").write_text('#!/bin/sh\n#SBATCH -o train.out\necho "$1"\neval "$2"\n')

    def start(*words):
        code, out, err = lab.run("--on", "home", "job.sh", *words, command="submit", cwd=tmp_path)
        assert code == 0, err
        return out.decode().strip()

    def wait(job):
        assert lab.run("--job", job, command="wait")[0] == 0

    first = start("loss 0.9", UNTIL_GO if overlaps else ":")
    eventually(lambda: logs(first)[0] == "loss 0.9\n", "the first job's line")
    if not overlaps:
        wait(first)
    wait(second := start("loss 0.1", ":"))
    (tmp_path / "go").touch()
    wait(first)
    code, out, err = lab.run(first, command="logs")
    assert (code != 0, out, b"train.out on home has been overwritten" in err) == (True, b"", True)
    assert logs(second)[0] == "loss 0.1\n"


def test_two_names_of_one_log_keep_the_order_and_a_retry_begins_a_new_line(logs, tmp_path):
    (tmp_path / "alias").symlink_to("both")
    job = shell("echo a; echo b >&2; printf c; [ $SHOAL_ATTEMPT = 2 ]", log="both", error_log="alias", retries=1)
    assert (job.wait(45), logs(job)) == (True, ("shoal: attempt 2 on home\na\nb\nc", ""))
    assert (tmp_path / "both").read_text() == "a\nb\nc\n" + job.log()


def test_logs_names_the_error_log_of_the_attempt(logs, tmp_path):
    job = shell("echo out; echo boom >&2; exit 1", error_log="{name}-{node}-{rank}-{attempt}.err", retries=1)
    job.wait(45)
    for attempt, words in ((1, ["--attempt", 1]), (2, []), (2, ["--follow"])):
        path = tmp_path / f"job-home-0-{attempt}.err"
        assert logs(job, *words) == ("out\n", f"shoal: standard error is in {path} on home\n")
        assert path.read_text().endswith("boom\n")


def test_job_whose_log_was_deleted_gets_a_warning(logs, lab):
    assert (job := shell("rm out; echo lost", log="out")).wait(45)
    assert (
        b"out may be incomplete: it was moved, replaced or deleted" in lab.run(job.id, "-o", "json", command="jobs")[1]
    )


def test_writing_to_dev_stderr_erases_nothing(logs, tmp_path):
    (tmp_path / "runs").write_text("yesterday\n")
    script = "echo one; echo two >/dev/stderr; echo three | tee /dev/stderr >/dev/null; printf four >/dev/stdout"
    default, named = shell(script), shell(script, log="runs", error_log="errors")
    assert (default.wait(45), named.wait(45), logs(default)[0]) == (True, True, "one\ntwo\nthree\nfour")
    assert [(tmp_path / name).read_text() for name in ("runs", "errors")] == ["yesterday\none\nfour", "two\nthree\n"]


@pytest.mark.needs("node")
def test_output_is_whole_beside_node_js(logs, tmp_path):
    helper = "console.log('up'); setTimeout(() => {}, 3e5)"
    (tmp_path / "table").write_text(table := "row\n" * 2_000_000)
    job = shell(f'node -e "{helper}" & until grep -q up out; do sleep 0.05; done; cat table; kill $!', log="out")
    assert (job.wait(45), job.log() == "up\n" + table) == (True, True)


@pytest.mark.parametrize(("options", "state"), [({}, "failed"), ({"publish": "talker"}, "done")], ids=["job", "worker"])
def test_job_whose_output_cannot_be_stored_fails_but_a_worker_does_not(logs, lab, tmp_path, eventually, options, state):
    job = shell(f"echo $PPID; {UNTIL_GO}; seq 100000; touch finished", log="out", **options)
    psutil.Process(int(eventually(job.log, "the keeper's pid"))).rlimit(resource.RLIMIT_FSIZE, (20_000, 20_000))
    (tmp_path / "go").touch()
    job.wait(45)
    (task,) = json.loads(lab.run(job.id, "-o", "json", command="jobs")[1])["jobs"]
    assert (task["state"], (tmp_path / "finished").exists()) == (state, True)
    assert (f"the log {tmp_path}/out is incomplete: File too large" in (task["reason"] or "")) == (state == "failed")


def test_logs_of_an_expired_job_says_where_its_log_is(lab, tmp_path):
    (folder := tmp_path / "shoal/jobs/node/queue").mkdir(parents=True)
    for name in ("7.log", "70.log", "8_1.log", "8_2.log"):
        (folder / name).touch()
    for job, where in (("7", f"{folder}/7.log\n"), ("8", "/*/*/8[._]*log\n"), ("9", "log on the node that ran it\n")):
        code, _, err = lab.run(job, command="logs", variables={"XDG_STATE_HOME": str(tmp_path)})
        assert (code != 0, err.decode().endswith(where)) == (True, True), err


def test_default_log_of_a_worker_is_size_limited_but_a_named_log_is_not(logs, tmp_path):
    script = "yes $(printf %0999d 0) | head -n 40000; echo last >&2"
    default, named = shell(script, publish="talker"), shell(script, publish="talker", log="out")
    assert (default.wait(45), named.wait(45), (tmp_path / "out").stat().st_size) == (True, True, 40_000_005)
    assert (16 << 20 < len(default.log()) <= 32 << 20, logs(default, "-n", 1)[0]) == (True, "last\n")


def test_logs_warns_when_other_processes_wrote_to_the_same_log_file(logs, tmp_path, eventually):
    jobs = [shell(f"echo mine; {UNTIL_GO}", log=log) for log in ("with-job", "with-editor")]
    eventually(lambda: all(job.log() for job in jobs), "the starts")
    short = shell("echo theirs", log="with-job")
    assert short.wait(45)
    with (tmp_path / "with-editor").open("a") as file:
        file.write("theirs\n")
    assert all("others wrote to" in logs(job)[1] for job in (jobs[0], short))
    (tmp_path / "go").touch()
    assert all(job.wait(45) for job in jobs)
    said = f"shoal: others wrote to {tmp_path}/with-editor meanwhile, so some of these lines may be theirs\n"
    assert logs(jobs[1]) == ("mine\ntheirs\n", said)


def test_python_output_is_unbuffered_in_the_log_and_follow_reports_the_cancellation(logs, monkeypatch, eventually):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    job = submit([sys.executable, "-Sc", "import time; print('epoch 0'); time.sleep(300)"], node="away")
    eventually(lambda: job.log() == "epoch 0\n", "the line")
    job.cancel()
    assert logs(job, "--follow") == ("epoch 0\n", f"shoal: {job} was ended: cancelled by you\n")


def test_signal_does_not_cut_a_large_print_of_a_python_job(logs):
    program = """
import os, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
print("x" * 20_000_000)
signal.setitimer(signal.ITIMER_REAL, 0)
"""
    job = submit([sys.executable, "-c", program], node="away")
    assert job.wait(45)
    assert len(job.log()) == 20_000_001


def test_logs_follow_loses_no_output_between_two_attempts(logs, lab, tmp_path):
    job = shell(f"echo up; {UNTIL_GO}; echo crash $SHOAL_ATTEMPT; exit 1", retries=1)
    following = lab.start(job.id, "--follow", command="logs")
    assert following.stdout.readline() == b"up\n"
    (tmp_path / "go").touch()
    assert following.communicate(timeout=45) == (b"crash 1\nshoal: attempt 2 on home\nup\ncrash 2\n", b"")


@pytest.mark.parametrize("log", [None, "{attempt}.log"])
def test_logs_follow_prints_attempts_that_passed_between_two_polls(logs, lab, tmp_path, log):
    job = shell(f"echo A$SHOAL_ATTEMPT; {UNTIL_GO}; exit 1", retries=3, log=log)
    following = lab.start(job.id, "--follow", command="logs")
    assert following.stdout.readline() == b"A1\n"
    following.send_signal(signal.SIGSTOP)
    try:
        (tmp_path / "go").touch()
        job.wait(45)
    finally:
        following.send_signal(signal.SIGCONT)
    later = b"".join(b"shoal: attempt %d on home\nA%d\n" % (number, number) for number in (2, 3, 4))
    assert following.communicate(timeout=45) == (later, b"")


def test_json_log_output_keeps_utf8_characters_that_span_two_chunks(logs, tmp_path):
    text = "\N{FULL BLOCK}" * 400_000 + '"\\\x1b\N{GRINNING FACE}\n'
    (tmp_path / "bars").write_bytes(text.encode() + b"\xe2\x96")
    assert (job := shell("cat bars")).wait(45)
    assert json.loads(logs(job, "-o", "json")[0]) == {"text": text + "\N{REPLACEMENT CHARACTER}"}


@pytest.mark.needs("jq", "fuser")
def test_documented_command_deletes_old_logs_but_not_those_of_running_jobs(logs, lab, tmp_path, eventually):
    def log_of(job):
        eventually(lambda: job.tasks()[0]["log"] and job.log() == "up\n", "the job's line")
        return Path(job.tasks()[0]["log"])

    old, recent = shell("echo up"), shell("echo up")
    assert (old.wait(45), recent.wait(45)) == (True, True)
    silent = shell(f"echo up; {UNTIL_GO}")
    elsewhere = submit(["echo", "up"], node="away")  # `fuser` would not see a process of another machine
    assert elsewhere.wait(45)
    for job in (old, silent, elsewhere):
        os.utime(log_of(job), (0, 0))

    (example,) = pages.left_to(__file__, "docs/guides/operate.md")
    script = example.text.replace("~/.local/state", '"$XDG_STATE_HOME"')
    script = script.replace("shoal status", f"{sys.executable} -m shoal status")
    paths = [log_of(job) for job in (old, recent, silent, elsewhere)]
    subprocess.run(["sh", "-ec", script], check=True)

    assert [path.exists() for path in paths] == [False, True, True, True]
    (tmp_path / "go").touch()
    assert silent.wait(45)
