"""When a supervisor stops waiting for the domain that is owed its next worker."""

from collections import Counter
from types import SimpleNamespace

import pytest
from shoal.agent.supervision.core.domains import DomainFilter
from shoal.agent.supervision.core.values import GOSSIP_SETTLE_SECONDS, CapacitySearch, FreeNodes

IN_RACK_B = SimpleNamespace(topology=SimpleNamespace(spread_domain="b"))


def next_search(guard):
    """Returns the search of an update, with a new worker in rack a, and an outdated one in rack b."""
    staying = SimpleNamespace(by_spread_domain=Counter(a=1), by_anti_affinity_domain={})
    return guard.restrict_search(CapacitySearch(), SimpleNamespace(outdated=[IN_RACK_B]), staying, vacancies=0)


@pytest.mark.parametrize("is_short", [False, True])
def test_update_tries_other_failure_domains_only_when_the_service_has_too_few_workers(is_short):
    guard = DomainFilter()
    free = FreeNodes({}, in_place_nodes=("in-b",))
    assert (
        guard.widen_search_if_timed_out(next_search(guard), free, GOSSIP_SETTLE_SECONDS, is_below_count=is_short)
        is is_short
    )


@pytest.mark.parametrize(("is_short", "crowded"), [(False, set()), (True, {"a"})])
def test_crowded_failure_domain_stays_excluded_only_when_the_service_has_too_few_workers(is_short, crowded):
    guard = DomainFilter()
    assert guard.widen_search_if_timed_out(
        next_search(guard), FreeNodes({}), GOSSIP_SETTLE_SECONDS, is_below_count=is_short
    )
    assert next_search(guard).crowded_domains == crowded
