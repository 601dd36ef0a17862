"""The callbacks of `on_change` while a thread of the program waits for the disk."""

import os
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from shoal.agent import AgentThread, Config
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
    replace = os.replace

    def during_write(work):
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


def test_a_callback_that_needs_the_writers_lock_runs_after_the_write_and_the_agent_runs_meanwhile(agent, during_write):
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


def test_a_second_write_blocks_the_loop_instead_of_delaying_the_callbacks_further(agent, during_write, monkeypatch):
    kinds = queue.Queue()
    flushing_threads = set()
    agent.on_change(lambda change: kinds.put(change.kind))
    monkeypatch.setattr(os, "fsync", lambda _: flushing_threads.add(threading.current_thread().name))

    def work():
        change_the_node(agent)
        assert "shoal-agent" not in flushing_threads
        agent.cordon()
        assert "shoal-agent" in flushing_threads

    during_write(work)
    assert "runtimes" in kinds_until(kinds, "schedule")


def test_callbacks_go_on_after_a_refused_write(agent):
    cordoned = threading.Event()
    agent.on_change(lambda change: change.kind == "schedule" and cordoned.set())
    with pytest.raises(BadArgument):
        agent.weight(101)
    agent.cordon()
    assert cordoned.wait(PATIENCE)
