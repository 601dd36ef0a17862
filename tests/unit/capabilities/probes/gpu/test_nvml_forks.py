"""A fork while another thread has an NVML session."""

import contextlib
import os
import signal
import threading
import time
from types import SimpleNamespace

import pytest
from shoal.capabilities.probes.gpu import nvidia, nvml_forks

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class Library:
    """Stands for NVML. It holds `lock` in the function `slow`, until `may_return` is set."""

    def __init__(self, slow=None):
        self.slow = slow
        self.lock = threading.Lock()
        self.is_busy = threading.Event()
        self.may_return = threading.Event()

    def call(self, name, **_):
        if name == self.slow:
            with self.lock:
                self.is_busy.set()
                self.may_return.wait()

    def use(self):
        with nvidia.open_nvml(SimpleNamespace(facades=SimpleNamespace(nvml=self))):
            return True


@contextlib.contextmanager
def busy_in(function):
    library = Library(function)
    thread = threading.Thread(target=library.use, daemon=True)
    thread.start()
    try:
        assert library.is_busy.wait(PATIENCE)
        yield library
    finally:
        library.may_return.set()
        thread.join(PATIENCE)


def holds_in_child(condition):
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(PATIENCE))
        os._exit(not condition())
    finally:
        os._exit(2)


def assert_fork_waits_for(function):
    with busy_in(function) as library:
        threading.Timer(0.1, library.may_return.set).start()
        assert holds_in_child(lambda: not library.lock.locked())


@pytest.fixture(autouse=True)
def patient_forks(monkeypatch):
    Library().use()  # loads the modules of a session
    nvml_forks._sessions.reset()  # other tests leave hung sessions behind
    monkeypatch.setattr(nvml_forks._sessions, "seconds", PATIENCE)


@pytest.mark.parametrize("function", ["nvmlInit", "nvmlShutdown"])
def test_fork_waits_for_nvml_init_or_shutdown_in_another_thread(function):
    assert_fork_waits_for(function)


def test_hung_nvml_call_delays_only_the_first_fork_until_the_driver_recovers(monkeypatch):
    with busy_in("nvmlInit") as library:
        with monkeypatch.context() as patch:
            patch.setattr(nvml_forks._sessions, "seconds", 0.05)
            assert holds_in_child(library.lock.locked)
        with busy_in("nvmlInit"):
            began = time.monotonic()
            assert holds_in_child(library.lock.locked)
            assert time.monotonic() - began < PATIENCE
    assert_fork_waits_for("nvmlInit")


def test_thread_in_a_forked_child_can_open_an_nvml_session():
    def opens_in_thread():
        with busy_in("nvmlInit"):
            return True

    assert holds_in_child(opens_in_thread)
