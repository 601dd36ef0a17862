"""Runs the examples in the docstrings of the blocking and the async client against two real agents.

An example is the indented block after the line "For example:". It uses a connected client under the name `shoal`.
"""

import ast
import inspect
import re
import textwrap

import pytest
import trio
from shoal.agent import Client, aio

from tests.deadlines import PATIENCE

# The calls that must have an example, each with a pattern for all that its example prints. Checking the output shows
# that the example's loops and branches have run. The client's own node is "one", and the node with GPUs is "two".
EXPECTED_OUTPUT = {
    "actor": r"stopping: .*cancel.*",
    "explain": r"one is excluded: .*gpu_vram_mb.*",
    "find": r"two 127\.0\.0\.1 24564",
    "find_suitable_nodes": r"the best node with a free GPU is two",
    "members": r"one alive\ntwo alive",
    "place": r"run it on two",
    "published": r"",
    "reserve": r"use GPU [01] on two",
    "show": r"this agent is one at 127\.0\.0\.1:\d+",
    "wait": r"",
    "watch": r"2 nodes\none has the new label",
    "workers": r"send this user's request to 127\.0\.0\.1:8000",
}

both_clients = pytest.mark.parametrize("client_class", [Client, aio.Client], ids=["blocking", "async"])


def extract_example(method):
    """Returns the source of the example in a method's docstring, or "" if there is none."""
    match = re.search(r"^For example:\n\n((?: {4}.*\n|\n)+)", (inspect.getdoc(method) or "") + "\n", re.MULTILINE)
    return textwrap.dedent(match[1]).strip() if match else ""


async def run_example(source, client_class, socket_path):
    """Runs an example with a new client, and returns what the example has printed."""
    lines = []
    namespace = {"print": lambda *values: lines.append(" ".join(map(str, values)))}
    # Only an async example may use `await`. Its asserts stay in force under `python -O`.
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT if client_class is aio.Client else 0
    code = compile(source, "<docstring example>", "exec", flags, optimize=0)
    if client_class is aio.Client:
        async with aio.Client(socket_path) as namespace["shoal"]:
            await eval(code, namespace)
    else:
        with Client(socket_path) as namespace["shoal"]:
            # If the example hangs, the timeout abandons its thread, and closing the client then aborts its call.
            await trio.to_thread.run_sync(exec, code, namespace, abandon_on_cancel=True)
    return "\n".join(lines)


@both_clients
def test_exactly_the_listed_calls_have_an_example(client_class):
    methods = inspect.getmembers(client_class, inspect.isfunction)
    assert {name for name, method in methods if extract_example(method)} == set(EXPECTED_OUTPUT)


@both_clients
@pytest.mark.parametrize("call", EXPECTED_OUTPUT)
async def test_the_example_runs(pair, tmp_path, client_class, call):
    source = extract_example(getattr(client_class, call))
    assert f"shoal.{call}(" in source, f"the docstring of {call} has no example of that call"
    async with pair(sealed=True) as (_ask, own_agent, _gpu_agent):
        # The example of `actor` claims a CPU of its own node, and the example of `workers` needs a worker.
        own_agent.set_labels({"cpu_count": 4})
        with own_agent.published("web", "web-1", "127.0.0.1:8000"), trio.fail_after(PATIENCE):
            output = await run_example(source, client_class, tmp_path / "one.sock")
    assert re.fullmatch(EXPECTED_OUTPUT[call], output)
