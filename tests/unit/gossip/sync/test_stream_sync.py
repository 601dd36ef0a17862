"""Anti-entropy and joining between two nodes. The test delivers the messages of the streams."""

from __future__ import annotations

import pytest
from shoal.gossip import Ask, ConnectionRefused, Node, Rank, ResolveSeeds, SectionKind, State, Vitals, Wake
from shoal.gossip.state.member_table import differing_buckets
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import ANY_NODE_ID, MessageFlag, Ping, SectionVersion, SyncRefusal, SyncRequest

DAY = 24 * 3600.0


class Pair:
    """Delivers the requests of one node to another, the replies, and all requests that follow."""

    def __init__(self, kit) -> None:
        self.kit = kit
        self.carried: list[bytes] = []

    def carry(self, asking: Node, serving: Node, effects, now: float):
        rest = []
        queue = [effect for effect in effects if isinstance(effect, Ask)]
        rest += [effect for effect in effects if not isinstance(effect, Ask)]
        while queue:
            ask = queue.pop(0)
            self.carried.append(ask.payload)
            reply, more = serving.serve(ask.payload, asking.address, now)
            rest += more + self.kit.answer_pings(more, serving, asking, now)
            got = asking.answered(ask.token, reply if reply is not None else ConnectionRefused(), now)
            queue += [effect for effect in got if isinstance(effect, Ask)]
            rest += [effect for effect in got if not isinstance(effect, Ask)]
        return rest

    def kinds(self) -> list[str]:
        return [type(wire.decode_message(self.kit.frames.unwrap(frame))).__name__ for frame in self.carried]


@pytest.fixture
def pair(kit) -> Pair:
    return Pair(kit)


def states(node: Node) -> dict[bytes, State]:
    return {member.node_id: member.state for member in node.members()}


def joined(kit, pair, now: float = 1.0) -> tuple[Node, Node, list]:
    seed, joiner = kit.node(1), kit.node(2)
    seed.publish(SectionKind.RECORD, b"of the seed", 0.0)
    seed.set_vitals(Vitals(ram_available_mb=7), 0.0)
    joiner.publish(SectionKind.RECORD, b"of the joiner", 0.0)
    joiner.publish(SectionKind.SCHEDULE, bytes(9000), 0.0)
    assert ResolveSeeds() in joiner.join(now)
    asks = joiner.resolved([kit.address(1), kit.address(2)], now)
    return seed, joiner, pair.carry(joiner, seed, asks, now)


def test_join_exchanges_members_metadata_and_load_metrics_in_one_request(kit, pair):
    seed, joiner, effects = joined(kit, pair)
    assert pair.kinds() == ["SyncRequest"]
    assert states(seed) == states(joiner) == {kit.id(1): State.ALIVE, kit.id(2): State.ALIVE}
    assert joiner.member(kit.id(1)).sections[SectionKind.RECORD].payload == b"of the seed"
    assert joiner.member(kit.id(1)).vitals.ram_available_mb == 7
    assert seed.member(kit.id(2)).sections[SectionKind.RECORD].payload == b"of the joiner"
    assert len(seed.member(kit.id(2)).sections[SectionKind.SCHEDULE].payload) == 9000
    assert seed.joined
    assert joiner.joined
    assert seed._core.table.hash == joiner._core.table.hash
    (extra,) = [e.after for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.EXTRA]
    assert extra == pytest.approx(1.0, abs=0.2)


def test_a_node_whose_only_seed_is_its_own_address_counts_as_joined(kit):
    node = kit.node(1)
    node.join(0.0)
    node.resolved([kit.address(1)], 0.0)
    assert node.joined


def test_seed_resolution_is_retried_indefinitely_with_a_backoff_of_at_most_15_s(kit):
    node = kit.node(2)
    effects = node.join(0.0)
    pauses = []
    for _ in range(12):
        effects = node.resolved([], 0.0)
        ((token, pause),) = [(e.token, e.after) for e in effects if isinstance(e, Wake)]
        pauses.append(pause)
        assert node.wake(token, 0.0) == [ResolveSeeds()]
    assert not node.joined
    assert max(pauses) <= 15.0
    assert pauses[0] < 2.0


def test_a_refusing_seed_is_asked_again_after_a_pause(kit):
    node = kit.node(2)
    node.join(0.0)
    (ask,) = [e for e in node.resolved([kit.address(1)], 0.0) if isinstance(e, Ask)]
    (wake,) = node.answered(ask.token, ConnectionRefused(), 1.0)
    assert wake.token.purpose is Purpose.JOIN
    assert node.wake(wake.token, 3.0) == [ResolveSeeds()]


def test_a_busy_seed_redirects_the_joiner_to_another_member(kit, told):
    seed, joiner = kit.node(1), kit.node(2)
    for number in range(3, 9):
        told(seed, kit.row(number), sender=number)
    (ask,) = [e for e in joiner.resolved([kit.address(1)], 0.0) if isinstance(e, Ask)]
    replies = [seed.serve(ask.payload, kit.address(2), 1.0)[0] for _ in range(17)]
    assert isinstance(wire.decode_message(kit.frames.unwrap(replies[-1])), SyncRefusal)
    (wake,) = joiner.answered(ask.token, replies[-1], 1.0)
    assert 0.05 <= wake.after <= 0.15
    (again,) = [e for e in joiner.wake(wake.token, 1.1) if isinstance(e, Ask)]
    assert again.to in [kit.address(number) for number in range(3, 9)]


def test_remembered_addresses_are_asked_like_seeds(kit):
    node = kit.node(2)
    node._parts.remembered.addresses = [kit.address(number) for number in range(3, 9)]
    asks = [e for e in node.start(0.0) if isinstance(e, Ask)]
    assert len(asks) == 3


def syncs_with(pair: Pair, node: Node, partner: Node, effects, now: float):
    timers = [e.token for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]
    asks = [e for token in timers for e in node.wake(token, now)]
    return pair.carry(node, partner, asks, now)


def ping_from(kit, node: Node, now: float):
    """Returns a ping that contains the hashes of the node's table, but no news."""
    header = node._core.pack_probe_header(wire.PING, 5, now)
    return kit.frames.wrap(
        header + wire.pack_ping_target(ANY_NODE_ID, 0, Rank.ALIVE, 0) + (node._core.me.vitals or b"")
    )


def test_a_ping_with_an_equal_table_hash_starts_no_sync(kit, pair):
    seed, joiner, _ = joined(kit, pair)
    for now in range(2, 200, 7):
        effects = seed.receive(ping_from(kit, joiner, float(now)), kit.address(2), float(now))
        assert not [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]


@pytest.mark.parametrize("knows", ["pinger", "pinged"])
def test_sync_repairs_member_tables_that_still_differ_after_gossip_has_settled(kit, pair, told, knows):
    seed, joiner, _ = joined(kit, pair)
    learned = joiner if knows == "pinger" else seed
    told(learned, kit.row(30), sender=30, now=2.0)
    told(learned, kit.row(31, Rank.LEFT), sender=30, now=2.0)
    now = 60.0
    effects = seed.receive(ping_from(kit, joiner, now), kit.address(2), now)
    syncs_with(pair, seed, joiner, effects, now)
    assert states(seed) == states(joiner)
    assert kit.id(30) in states(seed)
    assert seed._core.table.hash == joiner._core.table.hash
    assert kit.id(30) in (seed if learned is joiner else joiner)._parts.broadcaster.rows


def test_node_starts_no_sync_for_a_difference_that_gossip_may_still_repair(kit, pair, told):
    seed, joiner, _ = joined(kit, pair)
    now = 60.0
    told(joiner, kit.row(30, Rank.LEFT), sender=1, now=now - 0.1)
    effects = seed.receive(ping_from(kit, joiner, now), kit.address(2), now)
    assert not [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]


def test_differing_member_tables_trigger_an_immediate_sync_just_after_a_member_joined(kit, pair, told):
    seed, joiner, _ = joined(kit, pair)
    told(joiner, kit.row(30), sender=30, now=20.0)

    def starts(now: float) -> int:
        effects = seed.receive(ping_from(kit, joiner, now), kit.address(2), now)
        return len([e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC])

    assert starts(20.1) == 1
    assert starts(20.5) == 0


def sync_timers(effects):
    return [e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]


def test_syncs_back_off_while_the_member_table_keeps_changing(kit, pair, told):
    seed, joiner, _ = joined(kit, pair)

    def starts_sync(now):
        told(seed, kit.row(40, Rank.DEAD, incarnation=now), sender=2, now=now)
        timers = sync_timers(seed.receive(ping_from(kit, joiner, now), kit.address(2), now))
        for timer in timers:
            seed.answered(timer.token, b"no reply", now)
        return bool(timers)

    assert list(filter(starts_sync, range(20, 140))) == [21, 23, 27, 34, 47, 73, 103, 133]
    told(joiner, kit.row(40, Rank.DEAD, incarnation=139), sender=1, now=140)
    for now in range(140, 146):
        seed.receive(ping_from(kit, joiner, now), kit.address(2), now)
    assert list(filter(starts_sync, range(160, 164))) == [161, 163]


def test_matching_table_hashes_cancel_the_cooldown_after_a_fruitless_sync(kit, pair, told):
    seed, joiner, _ = joined(kit, pair)
    told(joiner, kit.row(30), sender=30, now=2.0)
    effects = seed.receive(ping_from(kit, joiner, 60.0), kit.address(2), 60.0)
    told(seed, kit.row(30), sender=30, now=60.05)
    syncs_with(pair, seed, joiner, effects, 60.1)
    seed.receive(ping_from(kit, joiner, 61.0), kit.address(2), 61.0)
    told(joiner, kit.row(31, Rank.LEFT), sender=1, now=62.0)
    assert sync_timers(seed.receive(ping_from(kit, joiner, 80.0), kit.address(2), 80.0))


def test_node_waits_one_sync_interval_after_a_sync_that_brought_no_updates(kit, pair, told):
    seed, joiner, _ = joined(kit, pair)
    told(joiner, kit.row(30), sender=30, now=2.0)
    ping = ping_from(kit, joiner, 60.0)
    effects = seed.receive(ping, kit.address(2), 60.0)
    told(seed, kit.row(30), sender=30, now=60.05)
    syncs_with(pair, seed, joiner, effects, 60.1)
    told(joiner, kit.row(31, Rank.LEFT), sender=1, now=60.2)
    for now, expected in ((80.0, 0), (92.0, 1)):
        effects = seed.receive(ping_from(kit, joiner, now), kit.address(2), now)
        assert len([e for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.SYNC]) == expected


def test_a_joiner_receives_a_large_table_in_several_pages(kit, pair, told, monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server._MAX_ROW_BYTES_PER_PAGE", 400)
    seed, joiner = kit.node(1), kit.node(2)
    for number in range(3, 60):
        told(seed, kit.row(number), sender=number)
    pair.carry(joiner, seed, joiner.resolved([kit.address(1)], 1.0), 1.0)
    assert len(states(joiner)) == 59
    assert pair.kinds().count("SyncRequest") > 5
    assert "PushRequest" not in pair.kinds()


def test_a_sync_transfers_the_time_at_which_a_member_left(kit, pair, told):
    seed, joiner = kit.node(1), kit.node(2)
    told(seed, kit.row(30, Rank.LEFT), sender=3, now=10.0)
    pair.carry(joiner, seed, joiner.resolved([kit.address(1)], 100.0), 100.0)
    assert joiner._core.table.get(kit.id(30)).ended_at == 10.0


def test_a_joiner_that_already_has_members_requests_an_ordinary_sync(kit, pair, told):
    joiner = kit.node(2)
    told(joiner, kit.row(30), sender=30)
    (ask,) = [e for e in joiner.resolved([kit.address(1)], 1.0) if isinstance(e, Ask)]
    request = wire.decode_message(kit.frames.unwrap(ask.payload))
    assert isinstance(request, SyncRequest)
    assert not request.flags & MessageFlag.JOINING


def test_comparing_bucket_hashes_returns_the_indexes_that_differ():
    ours, theirs = [0] * items.BUCKETS, [0] * items.BUCKETS
    theirs[3] = theirs[63] = 9
    assert differing_buckets(ours, theirs) == {3, 63}


def test_dead_members_and_unreached_seeds_are_pinged_periodically(kit, told):
    node = kit.node(1)
    node.join(0.0)
    node.resolved([kit.address(1), kit.address(50)], 0.0)
    node._parts.joiner.mark_joined()
    for timer in [e for e in told(node, kit.row(2, Rank.SUSPECT), now=1.0) if isinstance(e, Wake)]:
        node.wake(timer.token, 90.0)
    (tick,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]
    reached = set()
    for now in range(100, 1000, 13):
        effects = node.wake(tick, float(now))
        if ResolveSeeds() in effects:
            effects += node.resolved([kit.address(1), kit.address(50)], float(now))
        reached |= {to for _, to in kit.opened(effects, Ping)}
    assert {kit.address(2), kit.address(50)} <= reached


def test_node_keeps_pinging_a_dead_member_for_a_week(kit, told):
    """Two sites were disconnected for a weekend. No other node can tell them of each other."""
    node = kit.node(1)
    for timer in [e for e in told(node, kit.row(2, Rank.SUSPECT), now=1.0) if isinstance(e, Wake)]:
        node.wake(timer.token, 90.0)
    (tick,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]

    def pinged(since: float) -> bool:
        found = [to for now in range(0, 600, 13) for _, to in kit.opened(node.wake(tick, since + now), Ping)]
        return kit.address(2) in found

    assert pinged(2 * DAY)
    assert node._core.table.get(kit.id(2)).is_reaped
    node.wake(tick, 7 * DAY + 100)
    assert not pinged(7 * DAY + 200)


def test_a_recently_dead_member_is_pinged_more_often_than_many_long_dead_members(kit, told):
    node = kit.node(1)
    for number in range(20, 200):
        told(node, kit.row(number, Rank.DEAD), age=int(2 * DAY))
    for timer in [e for e in told(node, kit.row(2, Rank.SUSPECT), now=1.0) if isinstance(e, Wake)]:
        node.wake(timer.token, 90.0)
    (tick,) = [e.token for e in kit.node(8).start(0.0) if isinstance(e, Wake)]
    found = [to for now in range(100, 3100, 13) for _, to in kit.opened(node.wake(tick, float(now)), Ping)]
    today, before = found.count(kit.address(2)), sum(kit.address(number) in found for number in range(20, 200))
    assert today > before > 10


def test_a_sync_that_reveals_much_missing_state_sends_well_formed_pull_requests(kit, pair, told):
    seed, joiner = kit.node(1), kit.node(2)
    section_versions = tuple(SectionVersion(kind, 1, bytes(8)) for kind in range(1, 9))
    for number in range(10, 150):
        told(seed, kit.row(number, section_versions=section_versions), now=number / 10)
    joiner.join(20.0)
    effects = pair.carry(joiner, seed, joiner.resolved([kit.address(1)], 20.0), 20.0)
    while slices := [e.token for e in effects if isinstance(e, Wake) and e.token.purpose is Purpose.BACKLOG]:
        effects = pair.carry(joiner, seed, joiner.wake(slices[0], 20.0), 20.0)
    assert "malformed: items" not in seed.counters
    assert "PullRequest" in pair.kinds()
