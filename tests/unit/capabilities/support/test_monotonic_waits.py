import contextlib
import math
import os
import random
import resource
import select
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from queue import Empty

import pytest
from shoal.capabilities.support import timed_waits
from shoal.capabilities.support.timed_waits import JoinableThread, TimedQueue, wait_for_event, wait_for_future

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems use Python's own waits")

# Makes every Python behave like one that times its locks by the wall clock, right after a step of that clock.
STEPPED_CLOCK = """
#include <errno.h>
#include <semaphore.h>
static int stepped(sem_t *semaphore) { if (!FORWARD) return sem_wait(semaphore); errno = ETIMEDOUT; return -1; }
int sem_timedwait(sem_t *semaphore, const struct timespec *until) { return stepped(semaphore); }
int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *until) { return stepped(semaphore); }
"""
EACH_WAIT = """
import contextlib, queue, sys, threading, time
from concurrent.futures import Future
from shoal.capabilities.support.timed_waits import *

raw = threading.Thread(target=threading.Event().wait, args=(1000 if sys.argv[1] == "1" else 0.01,), daemon=True)
raw.start()
never = JoinableThread(threading.Event().wait)
never.start()
condition = threading.Condition()
for wait in (
    lambda seconds: wait_for_event(threading.Event(), seconds),
    lambda seconds: wait_for_future(Future(), seconds),
    lambda seconds: wait_for_notify(condition, seconds),
    lambda seconds: wait_until(condition, bool, seconds),
    never.join_within,
    TimedQueue().get_within,
):
    began = time.monotonic()
    with condition, contextlib.suppress(queue.Empty):
        assert not wait(0.05)
    assert time.monotonic() - began >= 0.05, wait
if sys.argv[1] == "1":
    raw.join()
else:
    assert raw.is_alive(), "the library must affect Python's own waits"
"""


def started(work):
    thread = JoinableThread(work)
    thread.start()
    return thread


@contextlib.contextmanager
def waiting_thread(event, timeout_s=10 * PATIENCE):
    """Yields while a thread waits for the event, and then checks that setting the event wakes the thread."""
    results = []
    thread = started(lambda: results.append(wait_for_event(event, timeout_s)))
    while not event._cond._waiters:
        time.sleep(0.001)
    yield
    event.set()
    thread.join_within(PATIENCE)
    assert (results, thread.is_alive()) == ([True], False)


@pytest.mark.needs("cc")
@pytest.mark.parametrize("forward", ["1", "0"], ids=["forward", "back"])
def test_a_step_of_the_clock_neither_shortens_nor_prolongs_a_wait(tmp_path, forward):
    library = tmp_path / "step.so"
    compiler = ["cc", "-shared", "-fPIC", f"-DFORWARD={forward}", "-o", library, "-xc", "-"]
    subprocess.run(compiler, input=STEPPED_CLOCK, text=True, check=True)
    environment = {**os.environ, "LD_PRELOAD": str(library)}
    subprocess.run([sys.executable, "-c", EACH_WAIT, forward], env=environment, timeout=PATIENCE, check=True)


@pytest.mark.parametrize("timeout_s", [10 * PATIENCE, 1e9, 1e300, math.inf, None])
def test_a_waiter_is_woken_whatever_its_timeout_and_leaves_no_descriptor(timeout_s):
    before = set(timed_waits._open_waiters)
    with waiting_thread(threading.Event(), timeout_s):
        descriptors = [waiter._descriptor for waiter in timed_waits._open_waiters - before]
    assert not any(os.path.exists(f"/proc/self/fd/{descriptor}") for descriptor in descriptors)  # noqa: PTH110


@pytest.mark.parametrize("timeout_s", [0, -1, -math.inf])
def test_a_timeout_that_has_passed_only_checks(timeout_s):
    event, future = threading.Event(), Future()
    assert (wait_for_event(event, timeout_s), wait_for_future(future, timeout_s)) == (False, False)
    event.set()
    future.cancel()
    assert (wait_for_event(event, timeout_s), wait_for_future(future, timeout_s)) == (True, True)


def test_an_idle_wait_does_not_poll():
    def sleeps():
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw

    before = sleeps()
    wait_for_event(threading.Event(), 0.3)
    assert sleeps() - before <= 4


def test_a_wait_works_without_a_free_descriptor(monkeypatch):
    def refuse(_value):
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(os, "eventfd", refuse)
    with waiting_thread(threading.Event()):
        assert not wait_for_event(threading.Event(), 0.01)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_keeps_the_descriptor_nor_wakes_its_parent():
    event = threading.Event()
    with waiting_thread(event):
        with event._cond:
            descriptor = event._cond._waiters[0]._descriptor
        if not (pid := os.fork()):
            event.set()
            os._exit(os.path.exists(f"/proc/self/fd/{descriptor}"))  # noqa: PTH110
        assert os.waitpid(pid, 0)[1] == 0
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        assert (poller.poll(0), len(event._cond._waiters)) == ([], 1)


@pytest.mark.parametrize("patched", ["", "thread=False", "select=False", "Event=False"])
def test_other_greenlets_run_during_a_wait(patched):
    program = f"""
from gevent import monkey; monkey.patch_all({patched})
import threading, time
from shoal.capabilities.support.timed_waits import *
event = threading.Event()
thread = JoinableThread(lambda: (time.sleep(0.05), event.set()))
thread.start()
assert wait_for_event(event, 1000) and not wait_for_event(threading.Event(), 0.01)
thread.join_within(1000)
assert not thread.is_alive()
"""
    subprocess.run([sys.executable, "-c", program], timeout=PATIENCE, check=True)


@pytest.mark.parametrize("seed", range(3))
def test_a_queue_loses_no_item_and_no_wakeup_while_timeouts_race_with_puts(seed):
    items, received = TimedQueue(), []

    def produce(producer):
        chance = random.Random(f"{seed} {producer}")
        for number in range(100):
            time.sleep(chance.choice([0, 0, 0.001]))
            items.put((producer, number))

    for producer in range(3):
        started(lambda producer=producer: produce(producer))
    chance, began = random.Random(seed), time.monotonic()
    while len(received) < 300:
        with contextlib.suppress(Empty):
            received.append(items.get_within(chance.choice([0, 0.0005, PATIENCE])))
    assert time.monotonic() - began < PATIENCE
    assert sorted(received, key=lambda item: item[0]) == [(each, number) for each in range(3) for number in range(100)]
    assert items.empty()
