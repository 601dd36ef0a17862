"""The first sync of a table that needs several pages, and the tombstone of a node that no table has."""

import pytest
from shoal.gossip import Ask, ConnectionRefused, State, TimedOut, Wake
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.messages import Pull, Sync, SyncRefusal

MEMBERS = range(10, 250)
NOW = 30.0


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server.BODY_BYTES", 8000)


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
        return wire.decode(self.kit.frames.unwrap(frame))

    def count(self, kind):
        return sum(isinstance(request, kind) for request in self.requests)


def with_both_sections(node):
    return sum(len(member.sections) == 2 for member in node.members())


def test_every_page_brings_the_sections_of_its_members(kit):
    joiner = kit.node(2)
    carried = Wire(kit, joiner, seed_of(kit, 1)).run()
    assert (with_both_sections(joiner), joiner.joined) == (len(MEMBERS), True)
    assert carried.count(Sync) > 5
    assert carried.count(Pull) == 0


def test_of_several_seeds_only_one_is_asked_for_the_later_pages(kit):
    alone = Wire(kit, kit.node(2), seed_of(kit, 1)).run()
    joiner = kit.node(2)
    carried = Wire(kit, joiner, *(seed_of(kit, number) for number in (1, 3, 4))).run()
    assert with_both_sections(joiner) == len(MEMBERS)
    assert carried.count(Sync) == alone.count(Sync) + 2


def test_sections_that_no_page_has_room_for_are_pulled(kit, monkeypatch):
    monkeypatch.setattr("shoal.gossip.sync.sync_server.BODY_BYTES", 1000)
    joiner = kit.node(2)
    Wire(kit, joiner, seed_of(kit, 1, payload_bytes=400)).run()
    assert with_both_sections(joiner) == len(MEMBERS)


def test_between_the_pages_a_joiner_takes_part_in_no_other_sync(kit):
    seed, joiner = seed_of(kit, 1), kit.node(2)
    carried, request = Wire(kit, joiner, seed), seed._parts.stream_sync.request(joining=False)

    def is_refused():
        reply, _ = joiner.serve(seed._core.stream_frame(request, joiner.address), seed.address, carried.now)
        return isinstance(carried.decode(reply), SyncRefusal)

    def starts_one():
        return any(isinstance(e, Wake) and e.token.purpose is Purpose.SYNC for e in joiner.lagged(2.0, carried.now))

    while not carried.requests:
        carried.step()
    assert (is_refused(), starts_one(), joiner.joined) == (True, False, False)
    carried.run()
    assert (is_refused(), starts_one(), joiner.joined) == (False, True, True)


def test_a_join_whose_seed_ends_after_the_first_page_is_tried_again(kit):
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
    assert (carried.count(Pull), joiner._core.is_loading) == (0, False)


def test_a_node_that_was_off_during_a_forget_hears_of_it_when_it_joins(kit):
    seed, late = kit.node(1), kit.node(2, remembered=[kit.address(7)])
    seed.forget_absent(kit.id(7), kit.address(7), 1.0)
    assert late.missing_addresses() == (kit.address(7),)
    Wire(kit, late, seed).run()
    assert (late.forgotten(), late.missing_addresses(), late.member(kit.id(7))) == ({kit.id(7)}, (), None)


def test_the_tombstone_of_an_absent_node_does_not_hide_one_that_runs(kit, told):
    cut_off, other = kit.node(1), kit.node(2)
    told(other, kit.row(7))
    cut_off.forget_absent(kit.id(7), kit.address(7), 1.0)
    told(other, cut_off._core.table.get(kit.id(7)).row, age=86400, now=1.0)
    told(cut_off, kit.row(7), now=2.0)
    assert [node.member(kit.id(7)).state for node in (cut_off, other)] == [State.ALIVE, State.ALIVE]
    assert cut_off.forgotten() == set()
