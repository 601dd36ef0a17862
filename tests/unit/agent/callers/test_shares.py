"""A limited amount that users share: a single user gets half, and something always remains for the next one."""

import random

from shoal.agent.callers.shares import FairShareLimiter


def test_single_user_can_allocate_only_half_of_the_capacity():
    shares = FairShareLimiter(100)
    assert sum(shares.try_allocate(1) for _ in range(100)) == 50
    assert shares.held == 50
    assert shares.held_by_uid == {1: 50}


def test_greedy_users_leave_capacity_for_a_new_user():
    shares = FairShareLimiter(1000)
    for user in range(5):
        while shares.try_allocate(user):
            pass
    assert min(shares.held_by_uid.values()) >= 30
    assert shares.try_allocate(99)


def test_released_capacity_can_be_allocated_again():
    shares = FairShareLimiter(10)
    assert shares.try_allocate(1, 5)
    assert not shares.try_allocate(1)
    shares.release(1, 5)
    assert shares.held_by_uid == {}
    assert shares.try_allocate(1, 5)


def test_user_with_an_overdraft_gets_the_remaining_capacity_plus_the_overdraft():
    shares = FairShareLimiter(10)
    assert sum(shares.try_allocate(1) for _ in range(10)) == 5
    assert sum(shares.try_allocate(0, overdraft=2) for _ in range(20)) == 7
    assert not shares.try_allocate(1)


def test_totals_stay_consistent_after_any_allocations_and_releases():
    chance = random.Random(6)
    shares = FairShareLimiter(500)
    for _ in range(5000):
        user, amount = chance.randrange(6), chance.randrange(1, 40)
        held = shares.held_by_uid.get(user, 0)
        if chance.random() < 0.5 and held >= amount:
            shares.release(user, amount)
        else:
            shares.try_allocate(user, amount)
        assert shares.held == sum(shares.held_by_uid.values()) <= shares.total
