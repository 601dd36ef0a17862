"""A supervisor without free capacity reads all nodes again only when that can help."""

import types

from shoal.agent.supervision import capacity
from shoal.agent.supervision.core.values import CapacitySearch


async def test_capacity_search_is_repeated_early_only_after_a_change_that_can_help(pair, monkeypatch):
    clock = types.SimpleNamespace(now=0.0, searches=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(capacity, "time", clock)

    def search_of_one_second(search):
        clock.now, clock.searches = clock.now + 1, clock.searches + 1
        return capacity.CapacityFinder._search_free_nodes(finder, search)

    def after(seconds, *, has_changed):
        clock.now, finder.has_cluster_changed = clock.now + seconds, has_changed
        return list(finder.find_free_nodes(CapacitySearch()).names_by_id.values()), clock.searches

    async with pair() as (_, _, agent):
        finder = capacity.CapacityFinder(agent, {"gpus": 1, "requirement": "shelf=top"})
        finder._search_free_nodes = search_of_one_second
        assert after(0, has_changed=False) == after(900, has_changed=False) == ([], 1)
        assert after(100, has_changed=False) == after(90, has_changed=True) == ([], 2)
        assert after(10, has_changed=False) == ([], 3)
        agent.set_labels({"shelf": "top"})
        assert after(5, has_changed=True) == (["two"], 4)
