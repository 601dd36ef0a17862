"""Gives each test a deadline by its marker, with pytest-timeout. `--timeout 0` turns them off, as for a debugger.

The library raises a failure once, wherever the test is. Three things are added, so that a late test still cleans up:

- In trio's own code, the failure would abandon all tasks. So they are cancelled instead, as after Ctrl-C.
- The alarm repeats, because a `finally` may hang as well, and Hypothesis runs a failed example again.
- The library stops its timer at any failure. So the teardown gets a new one.
"""

import os
import signal
import traceback

import pytest
import trio

# Seconds to wait for one step, such as a start or convergence, in a test that is not about time. A passing test needs
# much less, except on a loaded machine.
PATIENCE = 45.0
# Seconds for a test with its fixtures, by the first of these markers that it has. Each is a few times what the slowest
# such test takes on two busy cores.
LIMITS = {"soak": 7200, "big": 3600, "long": 600}
USUAL_LIMIT = 300
# Seconds that a test gets to unwind after its deadline, before the next alarm.
AGAIN = 30
_SETTINGS = pytest.StashKey()


def pytest_collection_modifyitems(config, items):
    if config.getoption("timeout") is not None or "PYTEST_TIMEOUT" in os.environ:
        return
    for item in items:
        if not item.get_closest_marker("timeout"):
            limits = (seconds for marker, seconds in LIMITS.items() if item.get_closest_marker(marker))
            item.add_marker(pytest.mark.timeout(next(limits, USUAL_LIMIT)))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item, settings):
    result = yield
    item.stash[_SETTINGS] = settings
    if callable(fail := signal.getsignal(signal.SIGALRM)):
        signal.signal(signal.SIGALRM, _sparing_trio(fail))
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, min(AGAIN, settings.timeout))
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item, call):
    """Stops the alarm before pytest formats a failure, because an alarm during that would end the whole run."""
    if call.excinfo is not None and _SETTINGS in item.stash:
        item.ihook.pytest_timeout_cancel_timer(item=item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    if _is_in_trio():
        item.session.shouldfail = f"{item.name} could not be cancelled, so trio cannot run another test"
    if settings := item.stash.get(_SETTINGS, None):
        item.ihook.pytest_timeout_cancel_timer(item=item)
        item.ihook.pytest_timeout_set_timer(item=item, settings=settings)


def _is_in_trio():
    """The oldest trio that shoal supports has no `in_trio_run`."""
    try:
        trio.current_time()
    except RuntimeError:
        return False
    return True


def _sparing_trio(fail):
    has_cancelled = False

    def handler(number, frame):
        nonlocal has_cancelled
        if has_cancelled or not (_is_in_trio() and trio.lowlevel.currently_ki_protected()):
            fail(number, frame)
        else:
            has_cancelled = True
            trio.lowlevel.current_trio_token().run_sync_soon(fail_all_tasks, number, frame)

    def fail_all_tasks(number, frame):
        _print_tasks(trio.lowlevel.current_root_task())
        fail(number, frame)  # trio cancels all tasks if such a call raises

    return handler


def _print_tasks(task):
    print(f"--- task {task.name}", *traceback.StackSummary.extract(task.iter_await_frames()).format(), sep="\n")
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            _print_tasks(child)
