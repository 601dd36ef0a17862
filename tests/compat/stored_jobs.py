"""A store of jobs in every state: how a release writes it for the record, and how a test installs it again."""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgpack
import scene
from job_processes import kill_all, processes_of
from releases import TODAY, unpacked

from tests.system.conftest import PATIENCE, wait_until

# The store names its home. All homes have paths of one length, so that one can replace the other in a binary file.
_PREFIX = "shoal-jobs-"
_UNTIL = 'echo "$SHOAL_JOB" >>ran; echo begun; while [ ! -e {} ]; do sleep 0.1; done'
_LEAVE = "sleep 600 & "
_OVERRUN = f"held=$(seq 2000000); {_UNTIL.format('go')}; exit 9"
_RUN = 'echo "$SHOAL_JOB.$SHOAL_TASK.$MINE" >>ran'
# The arguments of `submit` for jobs 1 to 8, and the state of each when the queue is killed.
JOBS = (
    (("--name", "first", "--array", "0-1", "--", "echo", "task {}"), "done"),
    (("--", "sh", "-c", _LEAVE + "exit 7"), "failed"),
    # This job ends while no queue runs. In the records before 0.9.0, it claims no memory, and succeeds.
    (("--gpus", "1", "--memory", "1MiB", "--", "sh", "-c", _LEAVE + _OVERRUN), "running"),
    (("--gpus", "1", "--time", "1h", "--", "sh", "-c", _UNTIL.format("never")), "running"),  # its machine loses power
    (("--gpus", "1", "--array", "3-5", "--max-running", "1", "--retries", "1", "--", "sh", "-c", _RUN), "waiting"),
    (("--after", "5", "--log", "after-{job}.log", "--", "sh", "-c", _RUN + "; echo after"), "waiting"),
    (("--gpus", "2", "--each-line", "lines", "--", "sh", "-c", _RUN), "waiting"),
    (("--gpus", "2", "--", "sh", "-c", _RUN), "cancelled"),
)
SERVE = ("--", "sh", "-c", 'exec ./python -Sm http.server --bind 127.0.0.1 --directory empty "$0"', "{port}")
# Jobs 9 and 10, of a release that has workers.
WORKERS = (
    (("--publish", "web", "--health", "/", "--retries", "1", *SERVE), "running"),  # it loses power with job 4
    (("--publish", "web", "--after", "6", *SERVE), "waiting"),
)
# Job 11, of a release that has fixed ports. `install` replaces this port by a free one.
_PORT = 20900
_TERMS = ("--port", str(_PORT), "--health", "/", "--health-time", "40s", "--drain-time", "2s")
FIXED = ((("--publish", "fixed", *_TERMS, "--after", "6", *SERVE), "waiting"),)
# Job 12, of a release that has turns: a waiting on-demand worker, as its supervisor submits it after a failed load.
_TAKE_TURNS = """
import sys
from shoal.agent.supervision.command import JobClient, JobOptions, WorkerCommand

options = JobOptions(command=("sh", "-c", "touch turn", "{port}"), gpus=1, publish="model")
WorkerCommand(JobClient(sys.argv[1]), options, (), print, idle_seconds=60).start(None, "", {"shoal.alone": True})
"""
# Job 14, which waits: the `scontrol` that is stored with it leaves a mark for the keeper of a later release.
_REQUEUE = '#!/bin/bash\n#SBATCH --job-name=again\nscontrol requeue "$SLURM_JOB_ID"\nexit 0\n'


@contextlib.contextmanager
def new_home():
    with tempfile.TemporaryDirectory(prefix=_PREFIX, dir="/tmp", ignore_cleanup_errors=True) as home:
        Path(home, "python").symlink_to(sys.executable)
        Path(home, "empty").mkdir()
        yield Path(home)


def shoal(release, agent, home, *words):
    """Runs a job command, and returns its output."""
    return _python(release, home, "-m", "shoal.agent.cli", "--socket", agent.socket, *words)


def _python(release, home, *words):
    """Runs Python with few variables, since a job stores them all."""
    site = {} if release == TODAY else {"PYTHONPATH": str(home / "site")}
    done = subprocess.run(
        [sys.executable, *words],
        env={"PATH": os.defpath, "XDG_STATE_HOME": str(home), "MINE": "mine", **site},
        cwd=home,
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def jobs_of(release):
    return JOBS + (WORKERS if scene.has_workers(release) else ()) + (FIXED if scene.has_proxy(release) else ())


def tasks(release, agent, home):
    return {task["id"]: task for task in json.loads(shoal(release, agent, home, "jobs", "-o", "json"))["jobs"]}


def record(release, agent):
    """Writes the folder `jobs` of a release. `agent`: one of that release with two free GPUs."""
    with new_home() as home:
        (home / "site").symlink_to(unpacked(release))
        (home / "lines").write_text("a b\nc\n")
        for number, (words, state) in enumerate(jobs_of(release), 1):
            shoal(release, agent, home, "submit", *words)
            if state == "cancelled":
                shoal(release, agent, home, "cancel", str(number))

            def has_state(number=number, state=state):
                found = tasks(release, agent, home).items()
                return {task["state"] for name, task in found if name.partition("_")[0] == str(number)} == {state}

            wait_until(has_state, f"job {number} to be {state}")
        _python(release, home, "-c", _TAKE_TURNS, agent.socket)
        _fail_as_foreign(release, agent, home)
        (home / "requeue.sh").write_text(_REQUEUE)
        shoal(release, agent, home, "submit", "--after", "6", "requeue.sh")
        kill_queue(home)
        running = len(agent.call("claims")["claims"])
        time.sleep(10)  # A keeper measures memory only every few seconds, and job 3 must be seen to overrun its claim.
        (home / "go").touch()
        wait_until(lambda: len(agent.call("claims")["claims"]) == running - 1, "the end of job 3")
        time.sleep(5)  # A keeper stores its result only after the release, when it has flushed the job's output.
        kill_all(home)

        written, folder = home / "shoal" / "jobs" / agent.node_id, scene.HERE / release / "jobs"
        checkpoint(written)
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(written, folder, ignore=shutil.ignore_patterns("queue.*", "machine", "*.lock"))
        origin = {"home": str(home), "node_id": agent.node_id, "at": int(time.time())}
        folder.with_suffix(".json").write_text(json.dumps(origin) + "\n")


def kill_queue(home):
    """Kills the queue, and keeps its watcher from starting another."""
    for queue in processes_of(home):
        if "shoal-queue-watcher" in queue.info["cmdline"]:
            queue.suspend()
    for queue in processes_of(home):
        if "--run-queue" in queue.info["cmdline"]:
            queue.kill()


def checkpoint(store_folder):
    """Empties the write-ahead log, whose checksums would forbid replacing the home's path."""
    with contextlib.closing(sqlite3.connect(store_folder / "jobs.sqlite")) as store:
        store.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def _fail_as_foreign(release, agent, home):
    """Runs job 13: a program for an Itanium, whose `--log` is named like a default log and lies among them."""
    program = Path(shutil.copy("/bin/true", home / "foreign"))
    with program.open("r+b") as file:
        file.seek(18)  # e_machine in elf(5)
        file.write(b"\x32\0")
    log = next(home.glob("shoal/jobs/*/*/1_0.log")).with_name("99.log")
    shoal(release, agent, home, "submit", "--log", log, "--", program)
    wait_until(lambda: tasks(release, agent, home)["13"]["state"] == "failed", "the end of the foreign program")


def _port_field(port):
    """Returns the bytes with which a job stores its port. They have one length for all ports from 256 up."""
    return msgpack.packb("port") + msgpack.packb(port)


def install(release, agent, home, port):
    """Copies the folder `jobs` of a release, as if it was just written in this home on the agent's node.

    `port` becomes the fixed port of job 11.
    """
    folder, node_id = scene.HERE / release / "jobs", agent.node_id
    origin = json.loads(folder.with_suffix(".json").read_text())
    target = home / "shoal" / "jobs" / node_id
    for file in filter(Path.is_file, folder.rglob("*")):
        copy = target / file.relative_to(folder)
        copy.parent.mkdir(0o700, parents=True, exist_ok=True)
        data = file.read_bytes().replace(origin["home"].encode(), bytes(home))
        data = data.replace(_port_field(_PORT), _port_field(port))
        copy.write_bytes(data.replace(origin["node_id"].encode(), node_id.encode()))
    move_times_to_now(target, origin["at"])


def move_times_to_now(store_folder, recorded_at):
    """A queue removes the jobs that ended a month ago."""
    with contextlib.closing(sqlite3.connect(store_folder / "jobs.sqlite")) as store, store:
        later = {"by": time.time() - recorded_at}
        store.execute("UPDATE jobs SET submitted_at = submitted_at + :by, ended_at = ended_at + :by", later)
        store.execute("UPDATE tasks SET ended_at = ended_at + :by", later)
