import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from shoal.agent.supervision import (
    capacity,
    command,
    hosted,
    lingering_claims,
    loop,
    start_runner,
    supervisor,
    worker_calls,
)
from supervised_cluster import Cluster
from virtual_threads import VirtualThreads


@pytest.fixture
def clock(monkeypatch):
    """Yields a virtual clock, and patches the supervisor's modules to use it for time, threads and queues."""
    clock = VirtualThreads()
    for module in (loop, lingering_claims, capacity, start_runner, worker_calls):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(loop, "threading", clock)
    monkeypatch.setattr(loop, "TimedQueue", clock.Queue)
    monkeypatch.setattr(loop, "JoinableThread", clock.Thread)
    monkeypatch.setattr(loop, "wait_for_notify", lambda condition, timeout_s: condition.wait(timeout_s))
    yield clock
    clock.close()


@pytest.fixture
def cluster(clock, monkeypatch, tmp_path):
    """Returns a fake cluster, and patches `supervise` to connect to that cluster whatever socket path it is given."""
    cluster = Cluster(clock)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for module, name in ((supervisor, "Client"), (supervisor, "JobClient"), (hosted, "Client")):
        monkeypatch.setattr(module, name, cluster.connect)
    monkeypatch.setattr(lingering_claims, "is_machine_up", cluster.dial)
    monkeypatch.setattr(command, "QueueFinder", lambda agent: agent)
    monkeypatch.setattr(command, "validate_and_enqueue", cluster.enqueue)
    monkeypatch.setattr(command, "open_runner_links", lambda *_, **__: cluster.login_warnings)
    monkeypatch.setattr(command, "Job", lambda job, _socket: cluster.jobs[job - 1])
    return cluster
