"""A home whose jobs have sent files at every stage: how a release writes it, and how a test installs it again.

The record has the project, the job store, the blocks with their records, and a job's copy whose results still wait.
"""

import json
import os
import shutil
import time
from pathlib import Path

import scene
import stored_jobs
from job_processes import kill_all
from releases import unpacked

from tests.system.conftest import wait_until

# Only the last job replaces a file. The pin of a started job has the inodes of its files, which no copy can keep.
_SCRIPT = """#!/bin/sh
mkdir -p out
case $1 in
    first) echo 1 >out/first; echo 1 >out/stale ;;
    resumed) [ -e out/checkpoint ] || { echo half >out/checkpoint; exit 3; }
        cat out/checkpoint data/link >out/resumed ;;
    away) until [ -e "$2" ]; do sleep 0.1; done; cat out/first data/link >out/away ;;
    last) cat out/first out/away data/link >out/last; echo 2 >out/first; rm out/stale ;;
esac
"""
_SEND = ("submit", "--send", "run.sh", "--send", "data", "--fetch", "out")
_KEPT = ("run.sh", "data", "out", "shoal")
_LEFT_OUT = ("queue.*", "machine", "*.lock", "*-wal", "*-shm", "__pycache__")


def record(release, agent):
    """Writes the folder `sent` of a release, and `sent.json` with the modes, times and links that git would lose.

    Job 1 is done. Job 2 has failed after a checkpoint. Job 3 has ended while no queue ran. Job 4 waits for it.
    """
    with stored_jobs.new_home() as home:
        (home / "site").symlink_to(unpacked(release))
        (home / "run.sh").write_text(_SCRIPT)
        (home / "run.sh").chmod(0o755)
        (home / "data").mkdir()
        (home / "data/text").write_text("as sent\n")
        (home / "data/link").symlink_to("text")

        def submit(state, *words):
            job = stored_jobs.shoal(release, agent, home, *_SEND, *words).strip()
            wait_until(lambda: stored_jobs.tasks(release, agent, home)[job]["state"] == state, f"job {job}")

        submit("done", "--", "./run.sh", "first")
        submit("failed", "--", "./run.sh", "resumed")
        submit("running", "--after", "1", "--", "./run.sh", "away", home / "go")
        submit("waiting", "--after", "1,3", "--", "./run.sh", "last")
        (home / "data/text").write_text("edited since\n")
        wait_until(lambda: [*home.glob("shoal/work/*.sent")], "the filled copy")
        stored_jobs.kill_queue(home)
        (home / "go").touch()
        wait_until(lambda: not agent.call("claims")["claims"], "the end of job 3")
        time.sleep(5)  # A keeper stores its result only after the release, when it has flushed the job's output.
        kill_all(home)
        stored_jobs.checkpoint(home / "shoal/jobs" / agent.node_id)

        folder = scene.HERE / release / "sent"
        shutil.rmtree(folder, ignore_errors=True)
        paths = sorted(path for name in _KEPT for path in (home / name, *(home / name).rglob("*")))
        entries = {
            str(path.relative_to(home)): _keep(path, folder / path.relative_to(home))
            for path in paths
            if not any(map(path.match, _LEFT_OUT))
        }
        origin = {"home": str(home), "node_id": agent.node_id, "at": int(time.time()), "entries": entries}
        folder.with_suffix(".json").write_text(json.dumps(origin, indent=0) + "\n")


def _keep(path, copy):
    """Copies a regular file, and returns what else `install` needs to know of a path."""
    if path.is_symlink():
        return {"target": str(path.readlink()), "mtime_ns": path.lstat().st_mtime_ns}
    if path.is_file():
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
    return {"mode": path.stat().st_mode & 0o777, "mtime_ns": path.stat().st_mtime_ns}


def install(release, agent, home):
    """Copies the folder `sent` of a release, as if it was written in this home on the agent's node."""
    folder = scene.HERE / release / "sent"
    origin = json.loads(folder.with_suffix(".json").read_text())
    for name, entry in origin["entries"].items():
        path = Path(home, name.replace(origin["node_id"], agent.node_id))
        if "target" in entry:
            path.symlink_to(entry["target"])
        elif (folder / name).is_file():
            data = (folder / name).read_bytes().replace(origin["home"].encode(), bytes(home))
            path.write_bytes(data.replace(origin["node_id"].encode(), agent.node_id.encode()))
            path.chmod(entry["mode"])
        else:
            path.mkdir(entry["mode"])
        os.utime(path, ns=(entry["mtime_ns"],) * 2, follow_symlinks=False)
    for mark in home.glob("shoal/work/*.sent"):
        mark.touch()  # A file whose inode has changed after this mark would count as the job's output.
    stored_jobs.move_times_to_now(home / "shoal/jobs" / agent.node_id, origin["at"])
