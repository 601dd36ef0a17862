"""A limited amount that users share: a single user gets half, and something always remains for the next one."""

import random

from shoal.agent.callers.shares import FairShareLimiter


def test_one_user_alone_gets_half():
    shares = FairShareLimiter(100)
    assert sum(shares.try_allocate(1) for _ in range(100)) == 50
    assert shares.held == 50
    assert shares.held_by_uid == {1: 50}


def test_users_that_take_all_they_can_leave_something_for_the_next():
    shares = FairShareLimiter(1000)
    for user in range(5):
        while shares.try_allocate(user):
            pass
    assert min(shares.held_by_uid.values()) >= 30
    assert shares.try_allocate(99)


def test_what_is_given_back_can_be_taken_again():
    shares = FairShareLimiter(10)
    assert shares.try_allocate(1, 5)
    assert not shares.try_allocate(1)
    shares.release(1, 5)
    assert shares.held_by_uid == {}
    assert shares.try_allocate(1, 5)


def test_a_user_with_an_extra_share_gets_the_rest_and_the_extra():
    shares = FairShareLimiter(10)
    assert sum(shares.try_allocate(1) for _ in range(10)) == 5
    assert sum(shares.try_allocate(0, overdraft=2) for _ in range(20)) == 7
    assert not shares.try_allocate(1)


def test_the_sums_agree_after_any_takes_and_returns():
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
