"""The rules of a pool for single listings. tests/sim/properties/test_pool.py runs them over time."""

import pytest
from shoal.agent.client.values import Worker
from shoal.agent.pool.core import EPOCH_RANDOM_BITS, MemberCore, minority_size
from shoal.agent.pool.plan import NO_HANDLE, Move, PoolListing, plan_slots, slot_of_key
from shoal.agent.protocol.worker_labels import (
    COUNT,
    EPOCH,
    FOLLOWS,
    HEALTH,
    IN_MINORITY,
    MEMBER,
    MINORITY_SIZE,
    ON_PROBATION,
    ROOM,
    SLOT,
    WANTS,
)


def member(name, slots, labels=(), **fields):
    labels = {COUNT: slots, ROOM: True, **dict(labels)}
    return Worker("pool", name, "-", name, labels=labels, node_id=name)._replace(**fields)


def holder(name, index, epoch, labels=(), **fields):
    labels = {SLOT: index, EPOCH: epoch, MEMBER: name, **dict(labels)}
    return Worker("pool", str(epoch), "address", name, labels=labels, node_id=name)._replace(**fields)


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


def test_a_holder_stops_for_a_move_only_when_the_receiver_asks():
    holders = [holder("a", 0, 1), holder("a", 1, 2)]
    assert plan([member("a", 2), member("b", 2)], holders) == ({}, {}, Move(2, "b"))
    assert plan([member("a", 2), member("b", 2, {WANTS: 2})], holders).stops.keys() == {2}


def test_a_member_on_probation_gets_only_the_slots_that_nobody_else_can_take():
    failed = member("b", 2, {ON_PROBATION: True})
    assert plan([member("a", 2), failed], [holder("a", 0, 1)]).takers == {1: "a"}
    assert plan([member("a", 2), failed], [holder("a", 0, 1), holder("a", 1, 2)]).move is None
    assert plan([member("a", 2, {ROOM: False}), failed], [holder("a", 0, 1)]).takers == {1: "b"}


def test_other_workers_and_members_with_another_count_are_left_out():
    others = [Worker("pool", "web", "address"), holder("b", 0, 1), holder("a", 5, 2), holder("a", "0", 3)]
    assert plan([member("a", 1), member("b", 2)], others) == ({0: "a"}, {}, None)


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
