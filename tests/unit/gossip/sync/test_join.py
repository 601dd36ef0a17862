"""The attempts to join, the first sync of a table of several pages, and the tombstone of a node that no table has."""

import pytest
from shoal.gossip import Ask, ConnectionRefused, ResolveSeeds, Settings, State, TimedOut, Wake
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.values.effects import Note, Purpose, Token
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import PullRequest, SyncPageRequest, SyncRefusal, SyncRequest

MEMBERS = range(10, 250)
NOW = 30.0


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server.MAX_ITEMS_BYTES", 8000)


def seed_of(kit, number, payload_bytes=100):
    seed = kit.node(number)
    for member in MEMBERS:
        section = kit.section(bytes([member]) * payload_bytes)
        sections = [items.pack_section(kit.id(member), kind, section) for kind in (1, 2)]
        seed.receive(kit.gossip(member, *sections), kit.address(member), member / 10)
    return seed


class Wire:
    """Carries a joiner's requests, one at a time, and fires its timers for pulls."""

    def __init__(self, kit, joiner, *seeds):
        self.kit, self.joiner, self.seeds, self.now = kit, joiner, seeds, NOW
        self.requests = []
        joiner.join(NOW)
        self.waiting = joiner.resolved([seed.address for seed in seeds], NOW)

    def step(self):
        effect = self.waiting.pop(0)
        if isinstance(effect, Ask):
            self.requests.append(self.decode(effect.payload))
            seed = next((seed for seed in self.seeds if seed.address == effect.to), self.seeds[0])
            reply, _ = seed.serve(effect.payload, self.joiner.address, self.now)
            self.waiting += self.joiner.answered(effect.token, reply, self.now)
        elif isinstance(effect, Wake) and effect.token.purpose in (Purpose.PULL, Purpose.BACKLOG):
            self.now += effect.after
            self.waiting += self.joiner.wake(effect.token, self.now)

    def run(self):
        while self.waiting:
            self.step()
        return self

    def decode(self, frame):
        return wire.decode_message(self.kit.frames.unwrap(frame))

    def count(self, kind):
        return sum(isinstance(request, kind) for request in self.requests)


def with_both_sections(node):
    return sum(len(member.sections) == 2 for member in node.members())


def asks(effects):
    return [effect for effect in effects if isinstance(effect, Ask)]


def join_timers(effects):
    return [effect for effect in effects if isinstance(effect, Wake) and effect.token.purpose is Purpose.JOIN]


def test_a_join_asks_three_seeds_at_a_time_and_is_retried_after_the_last_has_failed(kit):
    node, seeds = kit.node(2), [kit.address(number) for number in (3, 4, 5, 6)]
    first = asks(node.resolved(seeds, 0.0))
    at_5_s = [effect for ask in first for effect in node.answered(ask.token, TimedOut(), 5.0)]
    (last,) = asks(at_5_s)
    assert [to for _, to in kit.opened(at_5_s, SyncPageRequest)] == [ask.to for ask in first]
    assert sorted((ask.to, ask.within) for ask in (*first, last)) == [(seed, 5.0) for seed in seeds]
    assert join_timers(at_5_s) == []
    assert len(join_timers(node.answered(last.token, TimedOut(), 10.0))) == 1


@pytest.mark.parametrize(("draw", "factor"), [(0.0, 0.5), (0.75, 1.25)])
def test_failed_attempts_back_off_and_every_sixth_is_logged(kit, draw, factor):
    node, pauses, notes = kit.node(2), [], []
    node._core.rng.random = lambda: draw
    for _ in range(8):
        effects = node.resolved([], NOW)
        (timer,) = join_timers(effects)
        pauses.append(timer.after / factor)
        notes += [(each.fields["tries"], each.fields["seeds"]) for each in effects if isinstance(each, Note)]
        assert node.wake(timer.token, NOW) == [ResolveSeeds()]
    assert pauses == [1, 2, 4, 8, 10, 10, 10, 10]
    assert notes == [(2, "no seed has an address"), (8, "no seed has an address")]


def test_a_join_that_fails_during_the_backoff_sets_no_second_timer(kit):
    node = kit.node(2)
    assert [len(join_timers(node.resolved([], NOW))) for _ in range(2)] == [1, 0]


def test_join_attempt_tries_three_saved_peer_addresses_after_the_seeds(kit):
    node = kit.node(2, remembered=[kit.address(number) for number in range(3, 9)])
    asked = []
    # The start has asked three addresses, which hold the places until they fail.
    node.resolved([kit.address(1)], 0.0)
    waiting = [Token(Purpose.JOIN, number=number) for number in (1, 2, 3)]
    while waiting:
        for ask in asks(node.answered(waiting.pop(0), ConnectionRefused(), 1.0)):
            asked.append(ask.to)
            waiting.append(ask.token)
    assert (asked[0], len({*asked})) == (kit.address(1), 4)


def test_a_joined_node_contacts_only_the_seeds_that_are_not_yet_members(kit):
    seed, node = kit.node(1), kit.node(2)
    Wire(kit, node, seed).run()
    node.join(NOW)
    assert [ask.to for ask in asks(node.resolved([seed.address, kit.address(3)], NOW))] == [kit.address(3)]


def test_a_join_is_retried_at_a_busy_seed_that_offers_no_redirect(kit, monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server._MAX_JOINS_PER_WINDOW", 0)
    seed, node = kit.node(1), kit.node(2)
    (ask,) = node.resolved([seed.address], NOW)
    (timer,) = node.answered(ask.token, seed.serve(ask.payload, node.address, NOW)[0], NOW)
    assert [again.to for again in asks(node.wake(timer.token, NOW))] == [seed.address]


def test_a_stored_peer_address_that_comes_online_late_still_joins_the_cluster():
    cluster = Cluster(3, Settings.lan(), seed=1)
    cluster.start(within=1.0)
    cluster.run(10.0)
    for index in range(3):
        cluster.power_off(index)
    cluster.seeds = []
    cluster.restart(1, join=False, forgetful=True)
    cluster.restart(0, join=False)
    cluster.run(120.0)
    node = cluster.machines[0].node
    assert (node.joined, node.missing_addresses()) == (True, (cluster.machines[2].address,))
    cluster.restart(2, join=False, forgetful=True)
    assert cluster.run_until(cluster.is_converged, 120.0)


def test_paginated_join_delivers_all_member_metadata_without_extra_fetches(kit):
    joiner = kit.node(2)
    carried = Wire(kit, joiner, seed_of(kit, 1)).run()
    assert (with_both_sections(joiner), joiner.joined) == (len(MEMBERS), True)
    assert carried.count(SyncRequest) > 5
    assert carried.count(PullRequest) == 0


def test_joining_node_fetches_the_later_pages_of_the_member_table_from_only_one_seed(kit):
    alone = Wire(kit, kit.node(2), seed_of(kit, 1)).run()
    joiner = kit.node(2)
    carried = Wire(kit, joiner, *(seed_of(kit, number) for number in (1, 3, 4))).run()
    assert with_both_sections(joiner) == len(MEMBERS)
    assert carried.count(SyncRequest) == alone.count(SyncRequest) + 2


def test_member_state_too_large_for_a_sync_page_is_pulled_after_the_join(kit, monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server.MAX_ITEMS_BYTES", 1000)
    joiner = kit.node(2)
    Wire(kit, joiner, seed_of(kit, 1, payload_bytes=400)).run()
    assert with_both_sections(joiner) == len(MEMBERS)


def test_joining_node_refuses_other_syncs_until_it_has_the_whole_member_table(kit):
    seed, joiner = seed_of(kit, 1), kit.node(2)
    carried, request = Wire(kit, joiner, seed), seed._parts.stream_sync.build_sync_request(joining=False)

    def is_refused():
        reply, _ = joiner.serve(seed._core.build_stream_frame(request, joiner.address), seed.address, carried.now)
        return isinstance(carried.decode(reply), SyncRefusal)

    def starts_one():
        return any(isinstance(e, Wake) and e.token.purpose is Purpose.SYNC for e in joiner.lagged(2.0, carried.now))

    while not carried.requests:
        carried.step()
    assert (is_refused(), starts_one(), joiner.joined) == (True, False, False)
    carried.run()
    assert (is_refused(), starts_one(), joiner.joined) == (False, True, True)


def test_a_join_is_retried_if_the_seed_refuses_connections_after_the_first_page(kit):
    seed, joiner = seed_of(kit, 1), kit.node(2)
    carried = Wire(kit, joiner, seed)
    while not carried.requests:
        carried.step()
    (ask,) = [effect for effect in carried.waiting if isinstance(effect, Ask)]
    (retry,) = joiner.answered(ask.token, ConnectionRefused(), NOW)
    assert retry.token.purpose is Purpose.JOIN
    carried.waiting = [effect for effect in carried.waiting if effect is not ask] + joiner.resolved([seed.address], NOW)
    carried.run()
    assert (with_both_sections(joiner), joiner.joined) == (len(MEMBERS), True)


@pytest.mark.parametrize("timeouts", [1, 2, 3])
def test_a_page_that_times_out_is_retried_twice(kit, timeouts):
    seed, joiner = seed_of(kit, 1), kit.node(2)
    carried = Wire(kit, joiner, seed)
    while not carried.requests:
        carried.step()
    for _ in range(timeouts):
        (ask,) = [effect for effect in carried.waiting if isinstance(effect, Ask)]
        carried.waiting = joiner.answered(ask.token, TimedOut(), NOW)
    carried.run()
    assert (with_both_sections(joiner) == len(MEMBERS)) == joiner.joined == (timeouts <= 2)
    assert (carried.count(PullRequest), joiner._core.is_loading_table) == (0, False)


def test_a_joining_node_learns_which_nodes_were_forgotten_while_it_was_offline(kit):
    seed, late = kit.node(1), kit.node(2, remembered=[kit.address(7)])
    seed.forget_absent(kit.id(7), kit.address(7), 1.0)
    assert late.missing_addresses() == (kit.address(7),)
    Wire(kit, late, seed).run()
    assert (late.forgotten(), late.missing_addresses(), late.member(kit.id(7))) == ({kit.id(7)}, (), None)


def test_forgetting_an_unreachable_node_has_no_effect_if_that_node_is_still_running(kit, told):
    cut_off, other = kit.node(1), kit.node(2)
    told(other, kit.row(7))
    cut_off.forget_absent(kit.id(7), kit.address(7), 1.0)
    told(other, cut_off._core.table.get(kit.id(7)).row, age=86400, now=1.0)
    told(cut_off, kit.row(7), now=2.0)
    assert [node.member(kit.id(7)).state for node in (cut_off, other)] == [State.ALIVE, State.ALIVE]
    assert cut_off.forgotten() == set()
