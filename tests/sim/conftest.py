"""Makes a failing simulation test report its random seeds, and the pytest command that reproduces the failure.

The seed alone determines a simulation's run.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.wire import items

# Put the folder `checks` on the import path, so that tests can import the shared simulations from there. pytest adds no
# folder to the path in the import mode that this project uses (importlib).
sys.path.insert(0, str(Path(__file__).parent / "checks"))

_SEEDS: list[str] = []


@pytest.fixture(autouse=True)
def noted_seeds(monkeypatch):
    """Records the seed of every simulated cluster that a test creates, for the report of a failure."""
    _SEEDS.clear()
    build = Cluster.__init__

    def noted(self, count, settings, *, seed, **rest):
        _SEEDS.append(str(seed))
        build(self, count, settings, seed=seed, **rest)

    monkeypatch.setattr(Cluster, "__init__", noted)
    # Some tests deliberately put a bug into the gossip parser (mutation testing). Clear the parser's cache before and
    # after each test, so that one test's results cannot leak into another test.
    items._parse_row_cached.cache_clear()
    yield
    items._parse_row_cached.cache_clear()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    """Adds a "replay" section to a failed test's report, with the latest seeds and the command that reruns the test."""
    outcome = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
        mark = next((f" -m {name}" for name in ("big", "long") if item.get_closest_marker(name)), "")
        seeds = ", ".join(dict.fromkeys(_SEEDS[-8:])) or "none"
        report.sections.append(("replay", f"seeds {seeds}\npytest{mark} '{item.nodeid}'"))
