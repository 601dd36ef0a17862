"""The proxy's balancer is never much worse than least-connections: a sample of `tests/bench/balancing.py`."""

import runpy
from pathlib import Path

import pytest

BENCH = runpy.run_path(str(Path(__file__).parents[2] / "bench/balancing.py"))


# Among 50 scenarios, one bad draw decides the 95th percentile and a share of 2 %.
@pytest.mark.parametrize(
    ("count", "wider"), [(50, {"p95": 1.25, "above_1.25": 0.05}), pytest.param(1000, {}, marks=pytest.mark.big)]
)
def test_proxy_balancer_is_never_much_worse_than_least_connections_in_random_scenarios(count, wider):
    found = BENCH["summaries"]([BENCH["compare"](BENCH["scenario_of"](seed)) for seed in range(count)])
    limits = BENCH["LIMITS"] | wider
    assert {name: found["main"][name] for name, limit in limits.items() if found["main"][name] > limit} == {}
    for name in BENCH["SEPARATE"]:
        assert found[name]["failed"] < found[name]["failed_plain"] / 4, name
