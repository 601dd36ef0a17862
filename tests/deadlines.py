"""A pytest plugin that gives each test a timeout according to its markers, using pytest-timeout.

`--timeout 0` turns the timeouts off, which is useful in a debugger.

On a timeout, pytest-timeout raises one exception from a SIGALRM handler. That is not enough for a test to clean up, so
this plugin adds three things:

- An exception inside trio's own code would skip the cleanup of all tasks. If the alarm interrupts that code, this
  plugin cancels the tasks instead.
- The alarm repeats, because a `finally` block may also hang, and because Hypothesis reruns a failed example.
- The teardown gets a new timer, because pytest-timeout stops its timer at any failure.
"""

import os
import signal
import traceback

import pytest
import trio

# The timeout in seconds for one step of a test that does not check timing, such as waiting for an agent to start. A
# passing test needs much less, except on a loaded machine.
PATIENCE = 45.0
# The timeout in seconds for a test and its fixtures, by pytest marker. If a test has several of these markers, the
# first entry wins. Each value is a few times the duration of the slowest such test on two busy cores.
LIMITS = {"soak": 7200, "big": 3600, "long": 600}
USUAL_LIMIT = 300
# The seconds that a timed-out test gets to clean up before the alarm fires again.
ALARM_REPEAT_SECONDS = 30
_SETTINGS = pytest.StashKey()


def pytest_collection_modifyitems(config, items):
    """Adds a timeout marker to each test that has none, unless the command line or environment sets a timeout."""
    if config.getoption("timeout") is not None or "PYTEST_TIMEOUT" in os.environ:
        return
    for item in items:
        if not item.get_closest_marker("timeout"):
            limits = (seconds for marker, seconds in LIMITS.items() if item.get_closest_marker(marker))
            item.add_marker(pytest.mark.timeout(next(limits, USUAL_LIMIT)))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item, settings):
    """Makes the alarm of pytest-timeout repeat, and wraps its signal handler so that trio tasks can clean up."""
    result = yield
    item.stash[_SETTINGS] = settings
    timeout_handler = signal.getsignal(signal.SIGALRM)
    if callable(timeout_handler):
        signal.signal(signal.SIGALRM, _make_trio_safe_alarm_handler(timeout_handler))
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, min(ALARM_REPEAT_SECONDS, settings.timeout))
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item, call):
    """Stops the timeout alarm before pytest formats a failure, since an alarm at that point would abort the run."""
    if call.excinfo is not None and _SETTINGS in item.stash:
        item.ihook.pytest_timeout_cancel_timer(item=item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    """Restarts the timeout, so that it also covers the test's teardown.

    If the test could not be cancelled and `trio.run` is still active, no later test can use trio. The whole pytest
    session is then aborted.
    """
    if _is_in_trio():
        item.session.shouldfail = f"{item.name} could not be cancelled, so trio cannot run another test"
    if settings := item.stash.get(_SETTINGS, None):
        item.ihook.pytest_timeout_cancel_timer(item=item)
        item.ihook.pytest_timeout_set_timer(item=item, settings=settings)


def _is_in_trio():
    """Returns True if the caller is running inside `trio.run`.

    This replaces trio's own `in_trio_run`, which the oldest supported version of trio lacks.
    """
    try:
        trio.current_time()
    except RuntimeError:
        return False
    return True


def _make_trio_safe_alarm_handler(raise_timeout):
    """Returns a SIGALRM handler that fails a timed-out test, but still lets the test's trio tasks clean up.

    `raise_timeout` is pytest-timeout's own handler, which raises an exception wherever the program happens to be.
    Inside trio's scheduler, that exception would crash trio without unwinding its tasks. So the first time that an
    alarm interrupts trio's own code, the new handler defers `raise_timeout` to an event loop callback.
    """
    has_cancelled_tasks = False

    def handle_alarm(signal_number, frame):
        nonlocal has_cancelled_tasks
        # Check whether the alarm has interrupted trio's own code. trio marks that code as protected from
        # KeyboardInterrupt, which it abbreviates as "ki".
        if not has_cancelled_tasks and _is_in_trio() and trio.lowlevel.currently_ki_protected():
            has_cancelled_tasks = True
            trio.lowlevel.current_trio_token().run_sync_soon(fail_all_tasks, signal_number, frame)
        else:
            raise_timeout(signal_number, frame)

    def fail_all_tasks(signal_number, frame):
        _print_task_stacks(trio.lowlevel.current_root_task())
        # This function runs as a trio callback. When a callback raises an exception, trio cancels all tasks, which lets
        # them clean up.
        raise_timeout(signal_number, frame)

    return handle_alarm


def _print_task_stacks(task):
    """Prints the stack of a trio task and of all its descendants."""
    print(f"--- task {task.name}", *traceback.StackSummary.extract(task.iter_await_frames()).format(), sep="\n")
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            _print_task_stacks(child)
