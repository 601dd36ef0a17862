"""A test that hangs fails at its deadline, its fixtures clean up, and the next test runs (see `tests/deadlines.py`)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import deadlines

HANGING = """
import pathlib, time, pytest, trio

pytestmark = pytest.mark.timeout(1)

@pytest.fixture
def plain(request):
    yield
    pathlib.Path(request.node.name).touch()

@pytest.fixture
async def in_trio():
    try:
        yield
    finally:
        pathlib.Path("trio's fixture").touch()

@pytest.fixture
def stuck(plain):
    yield
    time.sleep(600)

def test_blocked(plain):
    time.sleep(600)

def test_blocked_twice(plain):
    try:
        time.sleep(600)
    finally:
        time.sleep(600)

async def test_waiting(plain, in_trio):
    await trio.sleep_forever()

async def test_spinning(plain):
    while True:
        pass

def test_teardown(stuck):
    assert False

@pytest.mark.timeout(60)
async def test_next(plain):
    await trio.sleep(0)

async def test_shielded(plain):
    with trio.CancelScope(shield=True):
        await trio.sleep_forever()
"""
# On a busy machine, pytest can take longer than a deadline to format a failure.
SLOW_REPORT = """
import time

def pytest_runtest_makereport(item, call):
    if call.excinfo is not None and item.name == "test_blocked":
        time.sleep(2)
"""


@pytest.mark.big
def test_hanging_test_fails_at_its_deadline_and_its_fixtures_clean_up(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    (tmp_path / "conftest.py").write_text(SLOW_REPORT)
    plugins = [word for name in ("timeout", "trio", "xdist", "deadlines") for word in ("-p", name)]
    paths = f"pythonpath={Path(deadlines.__file__).parent}"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *plugins, "-n1", "-otrio_mode=true", "-o", paths],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "6 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert "test_shielded could not be cancelled" in done.stdout
    assert "in test_waiting\n    await trio.sleep_forever()" in done.stdout
    assert len(list(tmp_path.glob("test_*[!y]"))) == HANGING.count("def test_")
    assert (tmp_path / "trio's fixture").exists()


@pytest.mark.parametrize(
    "limit", [deadlines.USUAL_LIMIT, pytest.param(deadlines.LIMITS["long"], marks=pytest.mark.long)]
)
def test_each_test_has_the_deadline_of_its_marker(request, limit):
    if marker := request.node.get_closest_marker("timeout"):
        assert marker.args == (limit,)
    else:
        assert request.config.getoption("timeout") is not None or "PYTEST_TIMEOUT" in os.environ
