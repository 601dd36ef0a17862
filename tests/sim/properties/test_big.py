"""Ten thousand nodes for a minute: all nodes notice the crashes, no other node is declared dead, memory is limited."""

from __future__ import annotations

import resource
import sys

import pytest
import sim_checks as checks
from shoal.gossip import ChangeKind

# The nodes share base tables. Otherwise 10 000 tables of 10 000 rows would exceed the memory.
MAX_MIB = 8 * 1024


@pytest.mark.big
def test_10_crashes_among_10000_nodes_are_detected_by_all_without_false_positives():
    cluster = checks.established_cluster(10_000, 1)
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED, ChangeKind.SUSPECTED})
    cluster.run(5.0)
    crashed = cluster.rng.sample(range(10_000), 10)
    for victim in crashed:
        cluster.crash(victim)
    at = cluster.now
    cluster.run(55.0)
    assert not checks.false_deaths(cluster, crashed)
    last = [max(cluster.first_seen_times(ChangeKind.FAILED, victim).values(), default=0.0) - at for victim in crashed]
    seen = [len(cluster.first_seen_times(ChangeKind.FAILED, victim)) for victim in crashed]
    mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1024 if sys.platform == "linux" else 1 << 20)
    print(f"\nlast survivor knew after {[round(s, 1) for s in last]} s, {seen} observers, {mib:.0f} MiB")
    assert seen == [10_000 - 10] * 10
    assert mib < MAX_MIB
