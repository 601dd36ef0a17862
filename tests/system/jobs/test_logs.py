"""`shoal logs` and `Job.log`: whose bytes they give, and what they say beside them."""

import json
import sys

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


def test_jobs_and_attempts_that_use_one_file_in_turn_have_their_own_parts(logs, tmp_path):
    first = shell("echo try $SHOAL_ATTEMPT; exit 1", log="train.out", retries=1)
    first.wait(45)
    second = shell("echo one; echo two >&2; echo three", log="train.out", error_log="train.out")
    assert second.wait(45)
    assert (logs(first), logs(second)) == (("shoal: attempt 2 on home\ntry 2\n", ""), ("one\ntwo\nthree\n", ""))
    assert (tmp_path / "train.out").read_text() == "try 1\n" + first.log() + second.log()
    assert (logs(first, "-n", 1)[0], logs(second, "--tail", 2, "-f")[0]) == ("try 2\n", "two\nthree\n")


def test_output_that_has_emptied_the_file_shows_also_while_the_job_runs(logs, tmp_path, eventually):
    job = shell(f"echo no data >/dev/stderr; [ $SHOAL_ATTEMPT = 2 ] || exit 1; echo more; {UNTIL_GO}", retries=1)
    eventually(lambda: job.log() == "no data\nmore\n", "both lines")
    (tmp_path / "go").touch()
    for _ in range(2):
        assert (same := shell("echo no data >/dev/stderr", log="out")).wait(45)
    assert (job.wait(45), logs(job)[0], logs(same)[0]) == (True, "no data\nmore\n", "no data\n")


def test_only_the_default_log_of_a_worker_is_bounded(logs, tmp_path):
    script = "yes $(printf %0999d 0) | head -n 40000; echo last >&2"
    default, named = shell(script, publish="talker"), shell(script, publish="talker", log="out")
    assert (default.wait(45), named.wait(45), (tmp_path / "out").stat().st_size) == (True, True, 40_000_005)
    assert (16 << 20 < len(default.log()) <= 32 << 20, logs(default, "-n", 1)[0]) == (True, "last\n")


def test_other_writers_are_named_also_while_the_job_runs(logs, tmp_path, eventually):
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


def test_what_python_prints_shows_at_once_and_the_end_is_explained(logs, monkeypatch, eventually):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    job = submit([sys.executable, "-Sc", "import time; print('epoch 0'); time.sleep(300)"], node="away")
    eventually(lambda: job.log() == "epoch 0\n", "the line")
    job.cancel()
    assert logs(job, "--follow") == ("epoch 0\n", f"shoal: {job} was ended: cancelled by you\n")


def test_following_loses_no_line_between_two_attempts(logs, lab, tmp_path):
    job = shell(f"echo up; {UNTIL_GO}; echo crash $SHOAL_ATTEMPT; exit 1", retries=1)
    following = lab.start(job.id, "--follow", command="logs")
    assert following.stdout.readline() == b"up\n"
    (tmp_path / "go").touch()
    assert following.communicate(timeout=45) == (b"crash 1\nshoal: attempt 2 on home\nup\ncrash 2\n", b"")


def test_json_keeps_characters_that_span_two_parts(logs, tmp_path):
    text = "\N{FULL BLOCK}" * 400_000 + '"\\\x1b\N{GRINNING FACE}\n'
    (tmp_path / "bars").write_bytes(text.encode() + b"\xe2\x96")
    assert (job := shell("cat bars")).wait(45)
    assert json.loads(logs(job, "-o", "json")[0]) == {"text": text + "\N{REPLACEMENT CHARACTER}"}
