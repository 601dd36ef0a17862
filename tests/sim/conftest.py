"""A failing run reports its seeds and how to repeat it. The seed alone determines a run."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.wire import items

# pytest imports tests by path (import-mode=importlib), so the shared modules in `checks` need a search path.
sys.path.insert(0, str(Path(__file__).parent / "checks"))

_SEEDS: list[str] = []


@pytest.fixture(autouse=True)
def noted_seeds(monkeypatch):
    """Records the seed of every cluster that a test makes."""
    _SEEDS.clear()
    build = Cluster.__init__

    def noted(self, count, settings, *, seed, **rest):
        _SEEDS.append(str(seed))
        build(self, count, settings, seed=seed, **rest)

    monkeypatch.setattr(Cluster, "__init__", noted)
    # The cache must not survive a test, because mutations change which rows are valid.
    items._parse_row_cached.cache_clear()
    yield
    items._parse_row_cached.cache_clear()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    outcome = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
        mark = next((f" -m {name}" for name in ("big", "long") if item.get_closest_marker(name)), "")
        seeds = ", ".join(dict.fromkeys(_SEEDS[-8:])) or "none"
        report.sections.append(("replay", f"seeds {seeds}\npytest{mark} '{item.nodeid}'"))
