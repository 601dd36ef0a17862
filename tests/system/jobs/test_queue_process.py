"""The queue as a process: what starts it again, what it inherits, and what the user reads if it cannot start."""

import os
import resource
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import shoal.agent
from job_processes import processes_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
HELD = "until [ -e go ]; do sleep 0.05; done"


@pytest.fixture
def run(lab, tmp_path):
    """Runs a command of a user who has no queue yet. Returns its output; its errors if it is to fail."""

    def run(*words, before=(), python=sys.executable, flag="-P", code=0, **variables):
        done = subprocess.run(
            [*before, python, flag, "-m", "shoal.agent.cli", *words],
            env=lab.variables | {"XDG_STATE_HOME": str(tmp_path)} | variables,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == code, done
        return (done.stderr if code else done.stdout).strip()

    yield run
    (tmp_path / "go").touch()


def processes(home, word):
    return [each for each in processes_of(home) if word in (each.info["cmdline"] or ())]


def test_closing_the_test_cluster_stops_its_job_queue_process(make_lab):
    with make_lab() as lab:
        assert lab.run("--", "true", command="submit")[0] == 0
        assert processes(lab.directory / "state", "--run-queue")
    assert processes_of(lab.directory / "state") == []


def test_job_queue_restarts_after_sigkill_and_exits_with_its_watcher_on_sigterm(run, tmp_path, eventually):
    def pair():
        queues, watchers = processes(tmp_path, "--run-queue"), processes(tmp_path, "shoal-queue-watcher")
        return len(queues) == len(watchers) == 1 and watchers[0].ppid() == queues[0].pid and (*queues, *watchers)

    first = run("submit", "--on", "home", "--", "sh", "-c", HELD)
    run("submit", "--after", first, "--", "touch", "next")
    queue, watcher = eventually(pair, "the queue and its watcher")
    assert "queue" not in " ".join(watcher.cmdline()).replace("shoal-queue-watcher", "")
    queue.kill()
    (tmp_path / "go").touch()
    eventually((tmp_path / "next").exists, "the next job")
    for chosen in (0, 1):
        run("jobs")
        eventually(pair, "the queue and its watcher")[chosen].terminate()
        eventually(
            lambda: not processes(tmp_path, "--run-queue") + processes(tmp_path, "shoal-queue-watcher"), "their end"
        )


def test_job_inherits_no_niceness_affinity_or_limits_from_the_command_that_started_the_queue(run, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\nif 'submit' not in sys.orig_argv: sys.modules['select'] = None"
    )
    narrow = ["nice", "-n", "7", "taskset", "-c", str(min(os.sched_getaffinity(0))), "prlimit", "--nofile=128:128"]
    run("submit", "--on", "home", "--", "sh", "-c", HELD, before=narrow, PYTHONPATH=str(tmp_path))
    program = "import os, resource; print(os.nice(0), resource.getrlimit(7)[0], len(os.sched_getaffinity(0)))"
    job = run("submit", "--on", "home", "--", sys.executable, "-Sc", program)
    (tmp_path / "go").touch()
    run("wait", "--job", f"1,{job}")
    niceness, files, cores = map(int, run("logs", job).split())
    assert niceness <= os.nice(0)
    assert files == resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    assert cores >= len(os.sched_getaffinity(0))


def test_queue_started_via_pythonpath_keeps_running_jobs_after_its_venv_is_deleted(run, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (tmp_path / "packages").mkdir()
    (tmp_path / "packages/shoal").symlink_to(Path(shoal.agent.__file__).parents[1])
    how = {"python": tmp_path / "venv/bin/python", "PYTHONPATH": f"packages:{sysconfig.get_path('platlib')}"}
    first = run("submit", "--on", "away", "--", "sh", "-c", HELD, **how)
    shutil.rmtree(tmp_path / "venv")
    second = run("submit", "--on", "home", "--", "true")
    (tmp_path / "go").touch()
    run("wait", "--job", f"{first},{second}")


@pytest.mark.parametrize("node", ["home", "away"])
def test_pythonhome_ignored_by_an_isolated_submit_command_is_still_passed_to_the_job(run, node):
    job = run("submit", "--on", node, "--", "printenv", "PYTHONHOME", flag="-I", PYTHONHOME="/opt/another-python")
    run("wait", "--job", job)
    assert run("logs", job) == "/opt/another-python"


def test_submit_prints_the_cause_when_the_job_queue_cannot_start(run, tmp_path):
    (site := Path(sysconfig.get_path("purelib", "posix_user", {"userbase": tmp_path}))).mkdir(parents=True)
    (site / "usercustomize.py").write_text("import sys\nsys.modules['_sqlite3'] = None\n")
    subprocess.run(
        [sys.executable, "-m", "venv", "--without-pip", "--system-site-packages", tmp_path / "v"], check=True
    )
    (site / "shoal.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    told = run("submit", "--", "true", python=tmp_path / "v/bin/python", code=69, PYTHONUSERBASE=str(tmp_path))
    assert ("your queue cannot start" in told, "_sqlite3" in told, "queue.log" in told) == (True, True, True)
