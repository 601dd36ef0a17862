"""A test with real agents waits `PATIENCE` for each step, because a short deadline fails on a loaded machine."""

import ast
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SHORT_SECONDS = 30
# The functions that fail a test at a deadline.
WAITING = {"eventually", "wait_until", "fail_after", "communicate"}


def unexplained_deadlines(source):
    """Yields the line of each short deadline that is a bare number, with no comment on or above its call."""
    lines = ["", *source.splitlines()]
    for statement in ast.parse(source).body:
        nodes = list(ast.walk(statement))
        if any(isinstance(node, ast.arg) and node.arg in ("autojump_clock", "mock_clock") for node in nodes):
            continue
        for call in nodes:
            if (
                not isinstance(call, ast.Call)
                or getattr(call.func, "attr", getattr(call.func, "id", "")) not in WAITING
            ):
                continue
            given = [*call.args, *(each.value for each in call.keywords if each.arg in ("within", "timeout"))]
            constants = [each.value for each in given if isinstance(each, ast.Constant)]
            is_short = any(isinstance(value, int | float) and value < SHORT_SECONDS for value in constants)
            if is_short and not any("# " in line for line in lines[call.lineno - 1 : call.end_lineno + 1]):
                yield call.lineno


@pytest.mark.parametrize("folder", ["integration", "system", "compat"])
def test_every_short_deadline_in_a_test_has_an_explaining_comment(folder):
    paths = sorted((TESTS / folder).rglob("*.py"))
    found = [f"{path}:{line}" for path in paths for line in unexplained_deadlines(path.read_text())]
    assert not found, "use PATIENCE of tests/deadlines.py, or say in a comment which time the test checks"


def test_deadline_check_flags_only_short_deadlines_without_a_comment():
    source = "trio.fail_after(5)\neventually(done, within=10)\neventually(done, 90)\nfail_after(5)  # before it expires"
    assert list(unexplained_deadlines(source)) == [1, 2]
