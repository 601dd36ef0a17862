"""The rules of a pool for single listings. tests/sim/properties/test_pool.py runs them over time."""

import pytest
from shoal.agent.client.values import Worker
from shoal.agent.pool.core import EPOCH_RANDOM_BITS, MemberCore, minority_size
from shoal.agent.pool.listing import NO_HANDLE, PoolListing
from shoal.agent.pool.plan import DRAINED, MEMBER_LEAVES, Move, PoolPlan, plan_slots, slot_of_key
from shoal.agent.protocol.worker_labels import (
    AVOIDS,
    COUNT,
    EPOCH,
    FOLLOWS,
    HEALTH,
    IN_MINORITY,
    LEAVING,
    MEMBER,
    MINORITY_SIZE,
    ON_PROBATION,
    REPLACES,
    ROOM,
    SLOT,
    WANTS,
    WARM,
    WEIGHT,
)


def member(name, slots, labels=(), **fields):
    labels = {COUNT: slots, ROOM: True, WARM: False, **dict(labels)}
    return Worker("pool", name, "-", name, labels=labels, node_id=name)._replace(**fields)


def holder(name, index, epoch, labels=(), **fields):
    labels = {SLOT: index, EPOCH: epoch, MEMBER: name, **dict(labels)}
    return Worker("pool", str(epoch), "address", name, labels=labels, node_id=name)._replace(**fields)


def old_member(name, slots, labels=()):
    return member(name, slots)._replace(labels={COUNT: slots, ROOM: True, **dict(labels)})


def successor(name, old, epoch, *, asks=False, **fields):
    labels = {REPLACES: old.labels[EPOCH]} | ({WANTS: old.labels[EPOCH]} if asks else {})
    return holder(name, old.labels[SLOT], epoch, labels, **{"handle": NO_HANDLE, "state": "starting", **fields})


def plan(members, holders):
    return plan_slots(PoolListing(members[0].labels[COUNT], members, holders))


def test_the_slot_of_a_key_never_changes():
    # `printf KEY | b2sum -l 64` gives these digests.
    digests = {"": 0xE4A6A0577479B2B4, "key": 0xCE7CCCADC3A94CF5, "größe": 0xF4F8E155C9329AE9}
    for slots in (1, 3, 7, 32):
        assert [slot_of_key(key, slots) for key in digests] == [digest % slots for digest in digests.values()]


@pytest.mark.parametrize(
    ("newer", "offer", "winner"),
    [
        ({}, {}, 2),
        ({"handle": NO_HANDLE, "state": "starting"}, {}, 1),
        ({"labels": {FOLLOWS: IN_MINORITY}}, {}, 1),
        ({}, {MINORITY_SIZE: 1}, 1),
        ({"labels": {HEALTH: "silent"}, "state": "starting"}, {}, 1),
    ],
)
def test_of_two_holders_one_stays(newer, offer, winner):
    members, holders = [member("a", 1), member("b", 1, offer)], [holder("a", 0, 1), holder("b", 0, 2, **newer)]
    assert plan(members, holders).stops.keys() == {1, 2} - {winner}
    assert PoolListing(1, members, holders).owners() == (holders[winner - 1],)


def test_nobody_yields_to_a_holder_that_may_be_dead():
    members = [member("a", 1), member("b", 1, state="suspect")]
    assert not plan(members, [holder("a", 0, 1), holder("b", 0, 2, state="suspect")]).stops


def test_the_keys_of_a_starting_slot_wait_even_while_its_node_is_suspect():
    starting = holder("a", 0, 1, handle=NO_HANDLE, state="suspect")
    assert PoolListing(2, [member("a", 2, state="suspect")], [starting]).owners() == (None, None)


def test_a_slot_of_a_process_that_ended_while_its_agent_was_down_is_vacant():
    assert plan([member("new", 1, node_id="old")], [holder("old", 0, 1, state="suspect")]).takers == {0: "new"}
    assert not plan([member("new", 1)], [holder("old", 0, 1, state="suspect")]).takers


def test_a_holder_stops_for_a_move_only_when_its_successor_asks():
    members, holders = [member("a", 2), member("b", 2)], [holder("a", 0, 1), holder("a", 1, 2)]
    assert plan(members, holders) == PoolPlan({1: "b"})
    assert plan(members, [*holders, successor("b", holders[1], 3)]) == PoolPlan()
    assert plan(members, [*holders, successor("b", holders[1], 3, asks=True)]).stops.keys() == {2}
    assert not plan(members, [*holders, successor("b", holders[1], 3, asks=True, state="suspect")]).stops


def test_beside_a_member_of_0_19_the_receiving_member_asks():
    holders = [holder("a", 0, 1), holder("a", 1, 2)]
    assert plan([old_member("a", 2), member("b", 2)], holders) == PoolPlan(move=Move(2, "b"))
    assert plan([member("a", 2), old_member("b", 2, {WANTS: 2})], holders).stops.keys() == {2}


def test_of_two_successors_the_earlier_stays_unless_the_later_has_asked():
    members, old = [member(name, 1) for name in "abc"], holder("a", 0, 1)
    assert plan(members, [old, successor("b", old, 2), successor("c", old, 3)]).stops.keys() == {3}
    assert plan(members, [old, successor("b", old, 2), successor("c", old, 3, asks=True)]).stops.keys() == {1, 2}


def test_a_move_to_a_draining_node_is_called_off_unless_the_old_holder_may_be_stopping():
    members, old = [member("a", 1), member("b", 1, state="draining")], holder("a", 0, 1, draining=True)
    assert plan(members, [old, successor("b", old, 2, draining=True)]).stops.keys() == {2}
    assert plan(members, [old, successor("b", old, 2, draining=True, asks=True)]).stops == {1: DRAINED}


@pytest.mark.parametrize(("warm", "moving"), [(True, [0, 1, 2]), (False, [0])])
def test_the_slots_of_a_draining_node_move_together_only_to_a_warm_receiver(warm, moving):
    holders = [holder("a", index, index + 1, state="draining", draining=True) for index in range(3)]
    members = [member("a", 3, state="draining"), member("b", 3, {WARM: warm})]
    assert plan(members, holders).takers == dict.fromkeys(moving, "b")


def test_the_slot_of_a_leaving_member_stops_at_once_only_if_nobody_has_room():
    leaving, holders = member("a", 1, {LEAVING: True, ROOM: False}), [holder("a", 0, 1)]
    assert plan([leaving, member("b", 1)], holders) == PoolPlan({0: "b"})
    assert plan([leaving, member("b", 1, {ON_PROBATION: True})], holders) == PoolPlan({0: "b"})
    for other in member("b", 1, {ROOM: False}), old_member("b", 1):
        assert plan([leaving, other], holders).stops == {1: MEMBER_LEAVES}


@pytest.mark.parametrize(("weights", "loads"), [((12, 48, 80), [2, 8, 14]), ((12, 48, None), [8, 8, 8])])
def test_weights_count_while_all_members_have_one(weights, loads):
    members = [
        member(name, 24, {WEIGHT: weight} if weight else {}) for name, weight in zip("abc", weights, strict=True)
    ]
    takers = list(plan(members, []).takers.values())
    assert list(map(takers.count, "abc")) == loads


def test_a_member_that_avoids_a_slot_still_takes_the_others():
    assert plan([member("a", 3, {AVOIDS: "1 junk"})], []) == PoolPlan({0: "a", 2: "a"})


def test_a_successor_gets_its_turn_only_after_it_has_asked_and_the_old_holder_is_gone():
    def steps(now, *holders):
        actions = core.decide(now, [member("a", 1), member("b", 1)], holders, fits=True, minority=0)
        return actions.confirmed, actions.in_turn

    core, old = MemberCore("b", 1, 600), holder("a", 0, 1)
    assert steps(0, old, successor("b", old, 2)) == (set(), set())
    assert steps(1, old, successor("b", old, 2)) == ({2}, set())
    assert not steps(2, old, successor("b", old, 2, asks=True))[1]
    assert not steps(3, successor("b", old, 2))[1]
    assert not steps(4, successor("b", old, 2, asks=True), successor("a", old, 3, asks=True))[1]
    assert steps(5, successor("b", old, 2, asks=True))[1] == {2}


def test_a_settled_member_needs_no_timer_and_a_failure_sets_one():
    core, listing = MemberCore("a", 2, 600), ([member("a", 2)], [holder("a", 0, 1), holder("a", 1, 2)])
    assert core.decide(0, *listing, fits=True, minority=0).recheck_at == float("inf")
    core.failures.record(10, 1, blames_member=False)
    actions = core.decide(10, listing[0], listing[1][:1], fits=True, minority=0)
    assert (actions.recheck_at, actions.takes, actions.offer[AVOIDS], actions.offer[ROOM]) == (11, {}, "1", True)


def test_a_member_that_avoids_more_than_eight_slots_takes_none():
    core = MemberCore("a", 10, 600)
    for index in range(9):
        assert core.decide(0, [member("a", 10)], [], fits=True, minority=0).takes
        core.failures.record(0, index, blames_member=False)
    assert not core.decide(0, [member("a", 10)], [], fits=True, minority=0).takes


def test_a_member_on_probation_gets_only_the_slots_that_nobody_else_can_take():
    failed = member("b", 2, {ON_PROBATION: True})
    assert plan([member("a", 2), failed], [holder("a", 0, 1)]).takers == {1: "a"}
    assert plan([member("a", 2), failed], [holder("a", 0, 1), holder("a", 1, 2)]) == PoolPlan()
    assert plan([member("a", 2, {ROOM: False}), failed], [holder("a", 0, 1)]).takers == {1: "b"}


def test_other_workers_and_members_with_another_count_are_left_out():
    others = [Worker("pool", "web", "address"), holder("b", 0, 1), holder("a", 5, 2), holder("a", "0", 3)]
    assert plan([member("a", 1), member("b", 2)], others) == PoolPlan({0: "a"})


def test_an_epoch_is_above_all_that_were_seen_even_with_a_slow_clock():
    core, seen = MemberCore("a", 1, 600), (5000 << EPOCH_RANDOM_BITS) + 99
    core.decide(0, [], [holder("b", 0, seen)], fits=True, minority=0)
    assert seen < core.next_epoch(1000, 7) < core.next_epoch(1000, 0) < core.next_epoch(6000, 0) == 6000 << 21


@pytest.mark.parametrize(
    ("changes", "size"),
    [
        ({}, 0),
        ({"isolated": True, "members": {"alive": 3}}, 1),
        ({"missed": ["b"]}, 1),
        ({"seeds": ["b"], "joined": False}, 1),
        ({"members": {"alive": 2, "dead": 2, "left": 9}}, 0),
        ({"members": {"alive": 2, "dead": 2}, "missed": ["e"]}, 2),
    ],
)
def test_the_size_of_a_minority(changes, size):
    alone = {"members": {"alive": 1}, "isolated": False, "missed": [], "seeds": [], "joined": False}
    assert minority_size(alone | changes) == size
