"""Each timed wait between threads goes through `timed_waits`, because some Pythons time their own by the wall clock."""

import ast
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
PACKAGES = ("agent", "capabilities", "gossip", "placement")
HOME = "capabilities/support/timed_waits.py"

# The position of the timeout among the arguments of the waits in `threading`, `queue` and `concurrent.futures`.
METHODS = {"wait": 0, "wait_for": 1, "acquire": 1, "result": 0, "exception": 0, "join": 0}
FUNCTIONS = {"wait": 1, "as_completed": 1}
ONLY_BY_KEYWORD = {"get", "put", "map"}
# The last names of objects whose methods only share a name with such a wait.
NOT_THREADING = {
    "`Popen.wait` polls by the monotonic clock": "child process command agent",
    "shoal's own `wait`": "job client flush _supervisor",
    "`join` of texts and paths": "path posixpath pathsep shlex GPU_NAME_SEPARATOR",
    "shoal's own `join`": "self node _driver background",
    "`exception` of a logger": "log _log",
}
# The raw waits that remain, by reason.
EXCEPTIONS = {
    "a lock has no list of waiters; this one is free within milliseconds, and the timeout only breaks a deadlock": (
        "agent/late_imports.py: _import_lock.acquire",
        "agent/daemon/stderr_writer.py: self._draining.acquire",
        "capabilities/probes/access/fork_delays.py: self._forking.acquire",
    ),
    "the end of the main thread wakes it at once, and the timeout only lets a daemon thread end sooner": (
        "agent/embedding/agent_thread.py: threading.main_thread().join",
    ),
}


def last_name(node):
    """Returns `c` for `a.b.c`, and the module's name for `lazy_import("shlex")`."""
    if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
        return node.args[0].value
    return getattr(node, "attr", getattr(node, "id", ""))


def is_timed_wait(call):
    name = last_name(call.func)
    if name == "Timer":
        return True
    positions = FUNCTIONS
    if isinstance(call.func, ast.Attribute) and last_name(call.func.value) != "futures":
        owner = call.func.value
        if (
            isinstance(owner, ast.Constant | ast.JoinedStr)
            or last_name(owner) in " ".join(NOT_THREADING.values()).split()
        ):
            return False
        positions = METHODS
    timeouts = [keyword.value for keyword in call.keywords if keyword.arg == "timeout"]
    if name in positions:
        timeouts += call.args[positions[name] :]
    elif name not in ONLY_BY_KEYWORD:
        return False
    return any(ast.unparse(timeout) not in {"0", "None"} for timeout in timeouts)


def timed_waits(source):
    """Returns the functions that the source calls with a timeout. An awaited call is timed by its event loop."""
    nodes = list(ast.walk(ast.parse(source)))
    awaited = {node.value for node in nodes if isinstance(node, ast.Await)}
    calls = [node for node in nodes if isinstance(node, ast.Call) and node not in awaited]
    return {ast.unparse(call.func) for call in calls if is_timed_wait(call)}


def test_no_module_has_a_raw_timed_wait():
    paths = {str(path.relative_to(TREE)) for package in PACKAGES for path in (TREE / package).rglob("*.py")} - {HOME}
    found = {f"{path}: {wait}" for path in paths for wait in timed_waits((TREE / path).read_text())}
    assert found == {wait for waits in EXCEPTIONS.values() for wait in waits}, f"use {HOME}"


@pytest.mark.parametrize(
    "source",
    [
        "stopped.wait(5)",
        "self._changed.wait_for(is_ready, timeout=seconds)",
        "lock.acquire(True, 1)",
        "start_daemon_thread(work).join(seconds)",
        "inbox.get(timeout=1)",
        "future.result(1)",
        "wait([future], 1)",
        "concurrent.futures.as_completed(futures, 1)",
        "threading.Timer(1, work)",
    ],
)
def test_each_form_of_timed_wait_is_found(source):
    assert timed_waits(source)


@pytest.mark.parametrize(
    "source",
    [
        "stopped.wait()",
        "future.result(0)",
        "wait([future])",
        "labels.get(key, 1)",
        "' '.join(words)",
        "await task.wait(1)",
    ],
)
def test_other_calls_are_not_found(source):
    assert not timed_waits(source)
