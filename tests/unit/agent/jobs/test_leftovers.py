"""A runner and a queue clear the files of attempts that a machine has left under an earlier id."""

import contextlib
import os

import pytest
from shoal.agent.jobs.detached import runner, state_dirs
from shoal.agent.jobs.detached.copy_file import CopyFile
from shoal.agent.jobs.detached.logout import LateEscape
from shoal.agent.jobs.detached.runner_messages import CopyNews, OpenRunner, PrepareCopy
from shoal.agent.jobs.model.keeper_messages import CopyEnded, CopyStarted


@pytest.mark.parametrize("owner", ["nobody", "a living runner", "another machine"])
def test_a_new_queue_clears_what_a_node_had_before_its_state_was_wiped(queue, tmp_path, monkeypatch, owner):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(runner.processes, "adopt_orphans", lambda: None)
    monkeypatch.setattr(runner.events, "send", lambda _, news: queue.dispatcher.heard("new", news))
    locks = []
    monkeypatch.setattr(runner.forks, "guard", lambda lock: locks.append(lock) or lock)
    old = runner._take_folder(OpenRunner(queue_id="q", node_id="a"))
    queue.submit()
    key = queue.start()
    with contextlib.closing(CopyFile(old, PrepareCopy(key=key, log=b"log", is_local=False))) as file:
        file.news = CopyNews(key=key, started=CopyStarted(at=1.0))
        file.record(CopyEnded(code=0, wall_ms=5))
    queue.end(key, 0)  # the order to forget never arrives, and the next queue knows of none
    queue.restart()

    if owner != "a living runner":
        os.close(locks.pop())
    if owner == "another machine":
        monkeypatch.setattr(runner, "_machine", lambda: b"another")
    loop = runner._RunnerLoop(runner._take_folder(OpenRunner(queue_id="q", node_id="new")), LateEscape(""))
    for each in list(loop._followed):
        loop._look(each)
    for order in queue.links.sent:
        loop._obey(order)
    for lock in locks:
        os.close(lock)
    left = [name for _, _, names in os.walk(state_dirs.jobs_directory()) for name in names if name.endswith(".copy")]
    assert (left, queue.states()) == ([] if owner == "nobody" else [f"{key}.copy"], ["done"])
