"""A runner and a queue clear the files of attempts that a machine has left under an earlier id."""

import contextlib
import os

import pytest
from shoal.agent.jobs.detached import runner
from shoal.agent.jobs.detached.copy_file import CopyStatusFile
from shoal.agent.jobs.detached.logout import LoginSessionDetacher
from shoal.agent.jobs.detached.runner_messages import CopyStatus, OpenRunner, PrepareCopy
from shoal.agent.jobs.model.keeper_messages import CopyEnded, CopyStarted
from shoal.agent.jobs.system import state_dirs


@pytest.mark.parametrize("owner", ["nobody", "a living runner", "another machine"])
def test_job_files_under_an_old_node_id_are_deleted_only_if_nobody_owns_them(queue, tmp_path, monkeypatch, owner):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(runner.processes, "become_subreaper", lambda: None)
    monkeypatch.setattr(runner.events, "send_message", lambda _, news: queue.dispatcher.handle_copy_status("new", news))
    locks = []
    monkeypatch.setattr(runner.forks, "close_fd_in_children", lambda lock: locks.append(lock) or lock)
    old = runner._lock_queue_folder(OpenRunner(queue_id="q", node_id="a"))
    queue.submit()
    key = queue.start()
    with contextlib.closing(CopyStatusFile(old, PrepareCopy(key=key, log=b"log", is_local=False))) as file:
        file.status = CopyStatus(key=key, started=CopyStarted(at=1.0))
        file.record_status(CopyEnded(code=0, wall_ms=5))
    queue.end(key, 0)  # the order to forget never arrives, and the next queue knows of none
    queue.restart()

    if owner != "a living runner":
        os.close(locks.pop())
    if owner == "another machine":
        monkeypatch.setattr(runner, "_machine_identity", lambda: b"another")
    loop = runner._RunnerLoop(
        runner._lock_queue_folder(OpenRunner(queue_id="q", node_id="new")), LoginSessionDetacher("")
    )
    for each in list(loop._polled_jobs):
        loop._poll_job_status_file(each)
    for order in queue.links.sent:
        loop._handle_queue_message(order)
    for lock in locks:
        os.close(lock)
    left = [name for _, _, names in os.walk(state_dirs.jobs_directory()) for name in names if name.endswith(".copy")]
    assert (left, queue.states()) == ([] if owner == "nobody" else [f"{key}.copy"], ["done"])
