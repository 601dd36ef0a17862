from __future__ import annotations

import pytest
from shoal.gossip.values.member import Rank
from shoal.gossip.values.precedence import is_outdated, merge_statuses

MOST = 3


@pytest.mark.parametrize(
    ("less", "more"),
    [
        ({"rank": Rank.LEFT, "incarnation": 9}, {"generation": 1001}),
        ({"rank": Rank.DEAD, "incarnation": 9}, {"rank": Rank.LEFT, "incarnation": 3}),
        ({"rank": Rank.DEAD, "incarnation": 3}, {"incarnation": 4}),
        ({"rank": Rank.SUSPECT}, {"rank": Rank.DEAD}),
        ({}, {"rank": Rank.SUSPECT}),
        ({"rank": Rank.LEFT, "incarnation": 3}, {"rank": Rank.LEFT, "incarnation": 4}),
    ],
)
def test_the_higher_member_status_wins_in_either_order(kit, less, more):
    less, more = kit.status(2, **less), kit.status(2, **more)
    assert merge_statuses(less, more, MOST) == more
    assert merge_statuses(more, less, MOST) is more


def test_merging_equal_suspicions_combines_their_accusers_and_keeps_the_lowest_ids(kit):
    one = kit.status(2, Rank.SUSPECT, accusers=(3, 7))
    other = kit.status(2, Rank.SUSPECT, accusers=(5, 4))
    assert merge_statuses(one, other, MOST).accusers == kit.status(2, Rank.SUSPECT, accusers=(3, 4, 5)).accusers


def test_merging_a_status_with_nothing_new_returns_the_existing_object(kit):
    held = kit.status(2, Rank.SUSPECT, accusers=(3, 4))
    assert merge_statuses(held, kit.status(2, Rank.SUSPECT, accusers=(4,)), MOST) is held
    assert merge_statuses(held, kit.status(2), MOST) is held


def test_a_missing_address_is_filled_in_only_from_a_status_of_the_same_incarnation(kit):
    held = kit.status(2, Rank.SUSPECT)._replace(address=None)
    assert merge_statuses(held, kit.status(2), MOST).address == kit.address(2)
    assert merge_statuses(held, kit.status(2, incarnation=1)._replace(address=None), MOST).address is None


def test_status_counts_as_outdated_only_if_its_version_is_lower(kit):
    held = kit.status(2, Rank.DEAD, incarnation=4)
    assert is_outdated(kit.status(2, Rank.DEAD, incarnation=3), held)
    assert not is_outdated(kit.status(2, incarnation=4), held)
    assert not is_outdated(kit.status(2, generation=2000), held)
