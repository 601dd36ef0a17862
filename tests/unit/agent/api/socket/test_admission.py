"""Limits of connections: for each user, in total, and the reserve for administrators."""

import resource

import pytest
from shoal.agent.api.socket import admission
from shoal.agent.api.socket.admission import (
    MAX_CLIENT_CONNECTIONS,
    MIN_CONNECTION_LIMIT,
    RESERVED,
    ConnectionLimiter,
    connection_limit,
)
from shoal.agent.callers.caller import Caller, Level
from shoal.agent.daemon.process import DESCRIPTOR_LIMIT, raise_descriptor_limit

ROOT = Caller(0, frozenset({0}), Level.ADMIN)
ANN, BOB = (Caller(uid, frozenset({uid}), Level.WRITE) for uid in (1000, 1001))


def admitted(connections, caller, wanted, at=0.0):
    return [seat for _ in range(wanted) if (seat := connections.admit(caller, at)) is not None]


def test_user_with_many_connections_leaves_connection_slots_for_another_user():
    connections = ConnectionLimiter(100)
    assert len(admitted(connections, ANN, 1000)) == 50
    assert len(admitted(connections, BOB, 1000)) == 25
    assert connections.connection_count == 75


def test_closed_connection_frees_its_slot():
    connections = ConnectionLimiter(2)
    (seat,) = admitted(connections, ANN, 5)
    connections.release_slot(seat)
    connections.release_slot(seat)
    assert connections.connection_count == 0
    assert admitted(connections, ANN, 5)


def test_an_administrator_can_connect_when_others_use_all_connections():
    connections = ConnectionLimiter(100)
    for uid in range(1, 200):
        admitted(connections, Caller(uid, frozenset(), Level.READ), 100)
    assert len(admitted(connections, ROOT, 10)) == 10
    assert not any(seat.is_dropped for seats in connections._admitted.values() for seat in seats)


def test_when_reserved_slots_are_full_the_user_with_the_most_connections_loses_one():
    connections = ConnectionLimiter(100)
    kept = admitted(connections, ANN, 100)
    own = admitted(connections, ROOT, 50 + RESERVED, at=1.0)
    fresh = admitted(connections, ROOT, 1, at=1.5)
    assert len(fresh) == 1
    assert [seat.is_dropped for seat in own] == [True] + [False] * (len(own) - 1), (
        "all connections are new, so the oldest is closed"
    )
    later = admitted(connections, ROOT, 1, at=9.0)
    assert fresh[0].is_dropped, "the youngest connection that is older than a second is closed"
    assert not later[0].is_dropped
    assert not any(seat.is_dropped for seat in kept)
    assert connections.connection_count == 100 + RESERVED
    for seat in (*own, *fresh, *later, *kept):
        connections.release_slot(seat)
    assert connections.connection_count == 0


@pytest.mark.parametrize(
    ("soft", "limit"),
    [
        (1 << 20, MAX_CLIENT_CONNECTIONS),
        (1024, 704),
        (256, MIN_CONNECTION_LIMIT),
        (resource.RLIM_INFINITY, MAX_CLIENT_CONNECTIONS),
    ],
)
def test_connection_limit_is_derived_from_the_file_descriptor_limit(monkeypatch, soft, limit):
    monkeypatch.setattr(admission.resource, "getrlimit", lambda _: (soft, soft))
    assert connection_limit() == limit


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [
        (1024, 524288, DESCRIPTOR_LIMIT),
        (1024, 4096, 4096),
        (65536, 65536, None),
        (256, resource.RLIM_INFINITY, DESCRIPTOR_LIMIT),
    ],
)
def test_soft_file_descriptor_limit_is_raised_but_not_above_the_hard_limit(monkeypatch, soft, hard, raised):
    given = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: given.append(limits))
    assert raise_descriptor_limit() == (raised or soft)
    assert given == ([(raised, hard)] if raised else [])
