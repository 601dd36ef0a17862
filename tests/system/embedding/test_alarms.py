"""A program limits a wait with a signal whose handler raises TimeoutError, as a socket's timeout does too."""

import contextlib
import linecache
import signal
import threading

import pytest
from shoal.agent import AgentProcess, Config, ShoalError
from shoal.agent.errors import Unreachable

from tests.deadlines import PATIENCE


@contextlib.contextmanager
def alarm():
    """Raises one TimeoutError in the block, when that waits for a socket. pytest's own timeout has SIGALRM."""
    error, is_over = TimeoutError("timed out"), threading.Event()

    def ring(_number, frame):
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
        if not is_over.is_set() and (".recv(" in line or frame.f_code.co_name == "select") and "PEEK" not in line:
            is_over.set()
            raise error

    def send():
        while not is_over.wait(0.1):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, ring)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield error
    finally:
        is_over.set()
        sender.join()
        signal.signal(signal.SIGUSR1, before)


def test_an_alarm_ends_the_start_of_a_child_agent(monkeypatch):
    monkeypatch.setattr("shoal.agent.embedding.child_start._PROGRAM", f"import time; time.sleep({PATIENCE})")
    with alarm() as error, pytest.raises(ShoalError) as caught:
        AgentProcess(Config.of({"api": "none"})).start()
    assert caught.value.__cause__ is error


def test_an_alarm_ends_the_waits_that_outlast_a_silent_agent(agents):
    with agents("one", labels={"cpu_count": 2}).start().ready().client() as shoal, shoal.reserve(cpus=2):
        with alarm(), pytest.raises(TimeoutError), shoal.reserve(cpus=2, wait=PATIENCE):
            pass
        changes = shoal.watch()
        next(changes)
        with alarm(), pytest.raises(TimeoutError):
            any(change.kind == "disconnected" for change in changes)
        with alarm() as error, pytest.raises(Unreachable) as caught:
            shoal.wait(2, PATIENCE)
        assert caught.value.__cause__ is error
