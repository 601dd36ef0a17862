"""The callbacks of `on_change` while a thread of the program waits for the disk."""

import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from shoal.agent import AgentThread, Config
from shoal.agent.embedding import agent_thread
from shoal.agent.errors import BadArgument

from tests.deadlines import PATIENCE


@pytest.fixture
def agent(tmp_path):
    settings = {
        "node": {"state_dir": str(tmp_path / "state")},
        "gossip": {"bind": "127.0.0.1:0"},
        "api": "none",
        "detect": {"enabled": False},
    }
    with AgentThread(Config.of(settings)) as agent:
        yield agent


@pytest.fixture
def during_write(agent, monkeypatch):
    """Returns a function that sets a label, and runs `work` in another thread while the label's write is stalled."""

    def during_write(work):
        replace = os.replace

        def slow_replace(draft, name, **directories):
            if name == "labels.json":
                pool.submit(work).result(PATIENCE)
            replace(draft, name, **directories)

        with ThreadPoolExecutor() as pool, monkeypatch.context() as patch:
            patch.setattr(os, "replace", slow_replace)
            agent.set_labels({"tier": "gold"})

    return during_write


def change_the_node(agent):
    """Returns when the agent's loop has reported a change, and has run its other tasks."""
    with agent.changes() as changes, agent.published("echo", "one", "here"):
        while changes.poll(PATIENCE).kind != "runtimes":
            pass
        agent.wait(1)


def kinds_until(kinds, last):
    return list(iter(lambda: kinds.get(timeout=PATIENCE), last))


def test_callback_that_needs_the_writers_lock_runs_after_the_write_without_deadlock(agent, during_write):
    lock = threading.Lock()
    kinds = queue.Queue()

    def note(change):
        if change.kind == "runtimes" or "tier" in change.keys:
            assert lock.acquire(timeout=PATIENCE)
            kinds.put(change.kind)
            lock.release()

    agent.on_change(note)
    with lock:
        during_write(lambda: change_the_node(agent))
    assert set(kinds_until(kinds, "record")) == {"runtimes"}


def test_a_callback_that_is_unsubscribed_during_a_write_gets_no_delayed_change(agent, during_write):
    kinds = []
    unsubscribe = agent.on_change(lambda change: kinds.append(change.kind))

    def work():
        change_the_node(agent)
        unsubscribe()

    during_write(work)
    agent.wait(1)
    assert "runtimes" not in kinds


def test_second_write_blocks_neither_the_event_loop_nor_callbacks_delayed_by_the_first_write(
    agent, during_write, monkeypatch
):
    is_called = threading.Event()
    agent.on_change(lambda change: change.kind == "runtimes" and is_called.set())
    replace = os.replace
    called_in_time = []

    def replace_after_callback(draft, name, **directories):
        if name == "schedule.json":
            called_in_time.append(is_called.wait(PATIENCE))
        replace(draft, name, **directories)

    def work():
        change_the_node(agent)
        second.start()
        agent.wait(1)

    monkeypatch.setattr(os, "replace", replace_after_callback)
    second = threading.Thread(target=agent.cordon)
    during_write(work)
    second.join()
    assert called_in_time == [True]


def test_write_returns_only_after_the_callbacks_that_it_delayed_have_run(agent, during_write, monkeypatch):
    monkeypatch.setattr(agent_thread, "_CALLBACK_WAIT_SECONDS", PATIENCE)
    kinds = []

    def note_slowly(change):
        time.sleep(0.02)
        kinds.append(change.kind)

    agent.on_change(note_slowly)
    during_write(lambda: change_the_node(agent))
    assert "runtimes" in kinds


def test_callbacks_go_on_after_a_refused_write(agent):
    cordoned = threading.Event()
    agent.on_change(lambda change: change.kind == "schedule" and cordoned.set())
    with pytest.raises(BadArgument):
        agent.weight(101)
    agent.cordon()
    assert cordoned.wait(PATIENCE)
