"""A submitted job's script and log, where they are the user's own files."""

import sys

import pytest
from shoal.agent import submit

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells that a file was emptied")


@pytest.fixture
def where(lab, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", lab.variables["XDG_STATE_HOME"])
    return {"node": "home", "cwd": tmp_path, "socket_path": lab.home.socket}


def test_python_api_runs_a_slurm_script_in_place_while_the_cli_runs_a_copy(lab, where, tmp_path):
    (script := tmp_path / "job.sh").write_text('#!/bin/sh\n#SBATCH -c 1\necho "${0##*.}${SHOAL_IN_PLACE-}"\n')
    script.chmod(0o755)
    job = submit([script], **where)
    typed = lab.run("--on", "home", script, command="submit")[1].decode().strip()
    assert (job.wait(45), job.log()) == (True, "sh\n")
    assert lab.run("--follow", typed, command="logs")[1] == b"script\n"


def test_each_job_of_a_rewritten_script_runs_its_own_text_and_leaves_no_file(where, tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/data").write_text("found\n")
    (slow := tmp_path / "slow").write_text('#!/bin/sh\nuntil [ -e go ]; do sleep 0.05; done; exec bash "$@"\n')
    slow.chmod(0o755)
    jobs = []
    for rate in (1, 2):
        (script := tmp_path / "code/job").write_text(f'#!{slow}\n#SBATCH -c 1\necho {rate}; cat "${{0%/*}}/data"\n')
        script.chmod(0o755)
        jobs.append(submit(["code/job"], **where))
    (tmp_path / "go").touch()
    assert [(job.wait(45), job.log()) for job in jobs] == [(True, "1\nfound\n"), (True, "2\nfound\n")]
    assert sorted(path.name for path in (tmp_path / "code").iterdir()) == ["data", "job"]


@pytest.mark.parametrize(
    ("script", "shown"),
    [("seq 5 >log", "12345"), ("rm log; seq 5 >log", "12345"), ("seq 4 5 >>log", "45"), ("seq 4 5", "45")],
)
def test_log_file_rewritten_with_the_same_beginning_is_shown_in_full(where, tmp_path, script, shown):
    (tmp_path / "log").write_text("1\n2\n3\n")
    job = submit(["sh", "-c", script], log="log", **where)
    assert (job.wait(45), job.log().split()) == (True, [*shown])


def test_log_file_rewritten_by_a_job_that_is_still_running_is_shown_in_full(where, tmp_path, eventually):
    (tmp_path / "log").write_text("1\n2\n3\n")
    job = submit(["sh", "-c", "seq 5 >log; sleep 300"], log="log", **where)
    try:
        eventually(lambda: job.log().split() == [*"12345"], "the whole log")
    finally:
        job.cancel()
        job.wait(45)


def test_an_agent_with_a_relative_socket_runs_submitted_jobs(system_helpers, where, directory, monkeypatch):
    monkeypatch.chdir(directory)
    agent = system_helpers[0](directory, "solo", {"api": {"socket": "solo.sock"}, "labels": {"cpu_count": 2}})
    try:
        agent.start().ready()
        job = submit(["printenv", "SHOAL_API_SOCKET"], **where | {"node": "solo", "socket_path": agent.socket})
        assert (job.wait(45), job.log()) == (True, f"{agent.socket}\n")
    finally:
        agent.kill()
