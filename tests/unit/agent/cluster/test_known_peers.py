"""The stored rows beside a stand-in for gossip. `sim/scenes/test_absent_machines.py` has whole agents."""

import time
from types import SimpleNamespace

import attrs
import pytest
import trio
from shoal.agent.cluster.known_peers import (
    MAX_FORMER_ROWS,
    MAX_SAVE_INTERVAL_SECONDS,
    MAX_SEARCHED_PEERS,
    MIN_SAVE_DELAY_SECONDS,
    KnownPeer,
    PeerStore,
    load_peer_addresses,
)
from shoal.agent.cluster.peer_rows import PeerState
from shoal.agent.errors import StateUnusable
from shoal.agent.node.state.directory import StateDirectory
from shoal.gossip.values.address import address_text
from shoal.gossip.values.effects import Changed, ChangeKind
from shoal.gossip.values.member import SectionKind, State, Tombstone
from shoal.placement import NodeRecord, NodeState, View

DAY = 86400
THREE = ("10.0.0.3", 7931)
N3 = NodeRecord(node_id="3" * 32, name="n3", addr="10.0.0.3:7931")
MISSED = KnownPeer(N3.addr, N3.node_id, "n3")


@pytest.fixture
def state(tmp_path):
    directory = StateDirectory(tmp_path / "state")
    yield directory
    directory.close()


class Run:
    """One run of an agent: its `memory`, and what that reads of gossip."""

    address = ("10.0.0.1", 7931)
    settings = SimpleNamespace(reap_after=DAY)
    me = SimpleNamespace(state=State.ALIVE)
    identity = SimpleNamespace(node_id=b"\x11" * 16)

    def __init__(self, state, *members, has_key=False):
        self.members, self.answered, self.ended, self.not_asked = [*members], [], [], []
        self.memory = PeerStore(state, self, lambda: View.of(self.members))
        self.forget_address = self.not_asked.append
        if has_key:
            self.memory.key_ids_by_node = lambda: {each.node_id: ("old",) for each in self.members}

    def snapshot(self):
        return self.answered

    def tombstones(self, _now, _node_ids):
        return self.ended

    def forgotten(self):
        return {each.node_id for each in self.ended if each.is_forgotten}

    def meet(self, *addresses):
        for address in addresses:
            self.answered.append(address)
            self.members.append(NodeRecord(node_id=f"{len(self.answered):032x}", name="n", addr=address_text(address)))

    def bury_n3(self, state, age, *, is_forgotten=False):
        self.members = []
        self.ended = [Tombstone(bytes.fromhex(N3.node_id), THREE, state, age, age >= DAY, is_forgotten)]

    def show_n3(self, **fields):
        """Shows n3 as the only member, and returns its row after an update."""
        self.members = [attrs.evolve(N3, **fields)]
        self.save()
        return self.memory.rows.get(N3.node_id)

    def save(self):
        self.memory._refresh_peer_table()
        self.memory.writes.execute_blocking(self.memory._writer.plan_write)

    def forget(self, wanted):
        peer = self.memory.forget_absent_peer(wanted)
        self.memory.writes.execute_blocking(self.memory.plan_write_after_peer_removal)
        return peer

    def awaited(self):
        return [*self.memory.absent_peers_blocking_key_rotation()], self.memory.missing_peers()


@pytest.fixture
async def run(state):
    return Run(state)


async def test_saved_peer_addresses_are_loaded_at_the_next_start(state, run):
    run.meet(THREE, ("2001:db8::2", 7000))
    run.save()
    assert load_peer_addresses(state) == (THREE, ("2001:db8::2", 7000))


async def test_a_node_without_peers_keeps_its_stored_addresses(state, run):
    run.meet(THREE)
    run.save()
    run.members.clear()
    run.save()
    assert load_peer_addresses(state) == (THREE,)


@pytest.mark.parametrize(("has_key", "awaited"), [(True, ([N3.node_id], (MISSED,))), (False, ([], ()))])
async def test_unverified_member_is_stored_only_if_gossip_is_encrypted(state, has_key, awaited):
    Run(state, N3, has_key=has_key).save()
    assert Run(state).awaited() == awaited


async def test_unchanged_peer_list_is_not_written_again(state, run):
    run.meet(("10.0.0.2", 7931), THREE)
    run.save()
    run.members.reverse()
    run.save()
    assert state.write_counts.total() == 1


async def test_failed_write_is_retried_at_the_next_save(state, run, monkeypatch):
    def full(*_args):
        raise StateUnusable("/state/peers.json", "No space left on device")

    run.meet(THREE)
    with monkeypatch.context() as patch:
        patch.setattr(state, "save", full)
        run.save()
    assert load_peer_addresses(state) == ()
    run.save()
    assert load_peer_addresses(state) == (THREE,)


@pytest.mark.parametrize("stored", [None, "text", 7, {}, {"a": 1}, [None], [7], [["10.0.0.2", 7931]], [""], ["x:1"]])
def test_stored_entries_that_are_not_addresses_are_ignored(state, stored):
    state.save("peers", stored)
    assert load_peer_addresses(state) == ()


def test_one_invalid_address_does_not_invalidate_the_others(state):
    state.save("peers", ["10.0.0.2:7931", "10.0.0.3:0", "host.example:1", "[2001:db8::2]:7000"])
    assert load_peer_addresses(state) == (("10.0.0.2", 7931), ("2001:db8::2", 7000))


def test_no_peers_are_loaded_without_a_state_directory():
    assert load_peer_addresses(None) == ()


@pytest.fixture
def disk(monkeypatch):
    """Writes in the event loop instead of a thread, because the simulated clock ignores threads.

    `disk.gate` delays the writes.
    """

    class Disk:
        gate = None
        begun = trio.Event()

        async def write(self, save, **_):
            self.begun.set()
            if self.gate is not None:
                await self.gate.wait()
            save()

    made = Disk()
    monkeypatch.setattr(trio.to_thread, "run_sync", made.write)
    return made


async def test_peers_are_saved_soon_after_the_start_and_then_only_after_changes(
    state, run, disk, nursery, autojump_clock
):
    saved = []
    state.save = lambda _name, value: saved.append((trio.current_time(), len(value[-1]["rows"])))
    run.meet(("10.0.0.2", 7931))
    nursery.start_soon(run.memory.run)
    await trio.sleep(1.5 * MIN_SAVE_DELAY_SECONDS)
    run.meet(THREE)
    await trio.sleep(5 * MAX_SAVE_INTERVAL_SECONDS)
    assert saved == [(MIN_SAVE_DELAY_SECONDS, 1), (3 * MIN_SAVE_DELAY_SECONDS, 2)], (
        "most peers are found in the first seconds"
    )
    run.meet(("10.0.0.4", 7931))
    await trio.sleep(MAX_SAVE_INTERVAL_SECONDS)
    assert len(saved) == 3


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize("answers_after", [0, 3])
async def test_a_late_burst_of_joins_is_saved_once_within_seconds(state, run, nursery, autojump_clock, answers_after):
    nursery.start_soon(run.memory.run)
    await trio.sleep(5 * MAX_SAVE_INTERVAL_SECONDS + 10)

    async def join(number):
        run.memory.on_member_change(Changed(bytes([number]), ChangeKind.JOINED), SimpleNamespace(is_transient=False))
        await trio.sleep(answers_after)
        run.meet((f"10.0.1.{number}", 7931))

    for number in range(1, 10):
        nursery.start_soon(join, number)
        await trio.sleep(0.1)
    await trio.sleep(answers_after + MIN_SAVE_DELAY_SECONDS)
    assert (state.write_counts.total(), len(load_peer_addresses(state))) == (1, 9)


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize(("joins_per_second", "saved_at"), [(1, [2, 4, 6, 8, 10]), (400, [10])])
async def test_only_a_large_join_delays_the_save_until_its_end(
    state, run, nursery, autojump_clock, joins_per_second, saved_at
):
    saved = []
    state.save = lambda _name, _value: saved.append(trio.current_time())
    nursery.start_soon(run.memory.run)
    await trio.sleep(0.5)
    for second in range(8 if joins_per_second > 1 else 10):
        run.meet(*((f"10.0.{second}.1", 1000 + port) for port in range(joins_per_second)))
        run.memory.on_member_change(Changed(b"n", ChangeKind.JOINED), SimpleNamespace(is_transient=False))
        await trio.sleep(1)
    await trio.sleep_until(11)
    assert saved == saved_at


async def test_slow_background_save_does_not_overwrite_a_newer_peer_list(state, run, disk, nursery, autojump_clock):
    disk.gate = trio.Event()
    run.meet(("10.0.0.2", 7931))
    nursery.start_soon(run.memory.run)
    await disk.begun.wait()
    run.meet(THREE)
    run.save()
    disk.gate.set()
    await trio.testing.wait_all_tasks_blocked()
    assert load_peer_addresses(state) == (("10.0.0.2", 7931), THREE)


@pytest.mark.usefixtures("disk")
async def test_peer_save_interval_backs_off_to_one_minute_without_changes(run, nursery, autojump_clock):
    times = []
    run.memory.key_ids_by_node = lambda: times.append(trio.current_time()) or {}
    nursery.start_soon(run.memory.run)
    await trio.sleep(200)
    assert times == [2, 6, 14, 30, 62, 122, 182]


LASTING, TRANSIENT = SimpleNamespace(is_transient=False), SimpleNamespace(is_transient=True)


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize(
    ("shown", "what", "section", "member", "is_soon"),
    [
        (NodeState.ALIVE, ChangeKind.FAILED, None, LASTING, True),
        (NodeState.ALIVE, ChangeKind.FAILED, None, TRANSIENT, False),
        (NodeState.ALIVE, ChangeKind.SECTION, SectionKind.KEYS, LASTING, True),
        (NodeState.ALIVE, ChangeKind.SECTION, SectionKind.RECORD, LASTING, False),
        (NodeState.ALIVE, ChangeKind.FORGOTTEN, None, None, True),
        (None, ChangeKind.FORGOTTEN, None, None, False),
        (NodeState.DEAD, ChangeKind.REFUTED, None, LASTING, True),
        (NodeState.SUSPECT, ChangeKind.REFUTED, None, LASTING, False),
        (None, ChangeKind.REFUTED, None, LASTING, False),
    ],
)
async def test_only_a_change_to_a_stored_peer_triggers_an_early_save(
    state, nursery, autojump_clock, shown, what, section, member, is_soon
):
    run = Run(state, *([attrs.evolve(N3, state=shown)] if shown else []), has_key=True)
    nursery.start_soon(run.memory.run)
    await trio.sleep(130)
    run.meet(other := ("10.0.0.4", 7931))
    run.memory.on_member_change(Changed(bytes.fromhex(N3.node_id), what, section), member)
    await trio.sleep(MIN_SAVE_DELAY_SECONDS + 0.1)
    assert (other in load_peer_addresses(state)) == is_soon


@pytest.mark.parametrize("flush_s", [0, 8])
async def test_when_many_peers_are_forgotten_in_a_burst_only_the_first_is_saved_immediately(
    state, run, autojump_clock, monkeypatch, flush_s
):
    async def slow_write(save, **_):
        await trio.sleep(flush_s)
        save()

    monkeypatch.setattr(trio.to_thread, "run_sync", slow_write)
    run.meet(*((f"10.0.1.{number}", 7931) for number in range(1, 6)))
    run.save()
    stored = []
    for pause in (0, 1.5, 1.5, MIN_SAVE_DELAY_SECONDS):
        await trio.sleep(pause)
        run.memory.forget_member(run.members.pop().node_id)
        await run.memory.writes.execute(run.memory.plan_write_after_peer_removal)
        stored.append(len(load_peer_addresses(state)))
    assert stored == [4, 4, 4, 1]


# The rows of members


async def test_stored_peer_keeps_the_name_address_and_keys_that_gossip_no_longer_has(state):
    run = Run(state, has_key=True)
    row = run.show_n3()
    assert run.show_n3(name="", addr="") == row
    run.memory.key_ids_by_node = dict
    assert run.show_n3(addr="10.0.0.66:7931") == row, "nobody has answered there"


async def test_local_node_is_not_stored_as_a_peer(state):
    memory = PeerStore(state, Run(state), lambda: View.of([N3], here=N3.node_id))
    memory.key_ids_by_node = lambda: {N3.node_id: ("old",)}
    await memory.save()
    assert memory.rows == {}


async def test_transient_member_is_not_stored_as_a_peer(state):
    assert Run(state, has_key=True).show_n3(is_transient=True) is None


@pytest.mark.parametrize(("end", "wait_s"), [(NodeState.DEAD, 7 * DAY), (NodeState.LEFT, DAY)])
async def test_retention_period_starts_when_a_member_is_first_seen_dead_or_left(state, days, end, wait_s):
    run = Run(state, has_key=True)
    run.show_n3()
    for _ in range(2):
        days[0] += 0.25
        row = run.show_n3(state=end)
        assert (row.state, row.since, row.wait_s) == (end.value, 100.25 * DAY, wait_s)


@pytest.mark.parametrize(("own_state", "seeds"), [(State.ALIVE, ()), (State.LEFT, (THREE,))])
async def test_peer_that_left_is_kept_as_a_seed_only_if_the_local_node_is_leaving_too(state, own_state, seeds):
    run = Run(state, has_key=True)
    run.show_n3()
    run.me = SimpleNamespace(state=own_state)
    run.show_n3(state=NodeState.LEFT)
    assert load_peer_addresses(state) == seeds


async def test_peer_is_assumed_to_know_the_new_local_address_one_minute_after_it_changed(state, autojump_clock):
    run = Run(state, has_key=True)
    run.show_n3()
    run.address = ("10.0.0.41", 7931)
    run.memory.on_member_change(Changed(run.identity.node_id, ChangeKind.ADDRESS), LASTING)
    await trio.sleep(59)
    run.memory.on_member_change(Changed(bytes.fromhex(N3.node_id), ChangeKind.ADDRESS), LASTING)
    assert run.show_n3().met_at == "10.0.0.1:7931"
    await trio.sleep(1)
    assert run.show_n3().met_at == "10.0.0.41:7931"


async def test_old_node_id_stays_marked_as_reinstalled_when_its_successor_changes_address(state):
    successor = attrs.evolve(N3, node_id="5" * 32)
    run = Run(state, successor, attrs.evolve(N3, state=NodeState.DEAD, generation=9), has_key=True)
    run.save()
    run.members[0] = attrs.evolve(successor, addr="10.0.0.5:7931")
    run.save()
    assert (run.memory.reinstalled_node_ids(), [*run.memory.rows]) == ({N3.node_id}, [successor.node_id])


async def test_dead_peer_stays_a_member_for_a_day_and_is_reported_missing_for_a_week(state, days):
    def stage():
        row = run.memory.rows[N3.node_id]
        return (
            row.is_member,
            row.state,
            bool(run.memory.missing_peers()),
            bool(run.memory.absent_peers_blocking_key_rotation()),
            load_peer_addresses(state),
        )

    run = Run(state, has_key=True)
    run.show_n3()
    run.show_n3(state=NodeState.DEAD)
    assert stage() == (True, PeerState.DEAD, False, False, (THREE,))
    run.bury_n3(State.DEAD, DAY)
    for passed, is_awaited in ((1, True), (5, True), (1, False)):
        days[0] += passed
        run.save()
        assert stage() == (False, PeerState.LONG_DEAD, is_awaited, is_awaited, (THREE,) * is_awaited)


def let_die_one_by_one(run, days, count):
    """Lets members die a few minutes apart. Returns their addresses, the latest death last."""
    addresses = [(f"10.0.2.{number}", 7931) for number in range(1, count + 1)]
    for address in addresses:
        run.meet(address)
        run.members[-1] = attrs.evolve(run.members[-1], state=NodeState.DEAD)
        days[0] += 0.002
        run.save()
    return addresses


@pytest.mark.parametrize(("living", "asked"), [(0, MAX_SEARCHED_PEERS), (10, 10)])
async def test_seeds_for_the_next_start_are_the_live_peers_and_the_most_recently_dead(state, run, days, living, asked):
    alive = [(f"10.0.1.{number}", 7931) for number in range(1, living + 1)]
    run.meet(*alive)
    dead = let_die_one_by_one(run, days, 12)
    assert {*load_peer_addresses(state)} == {*alive, *dead[-asked:]}


async def test_only_the_most_recent_expired_peers_stay_stored(state, run, days):
    state.save = lambda *_: None
    dead = let_die_one_by_one(run, days, MAX_FORMER_ROWS + 2)
    run.members.clear()
    run.save()
    assert len(run.memory.rows) == len(dead)
    days[0] += 7
    run.save()
    assert [row.address for row in run.memory.rows.values()] == [*map(address_text, dead[2:])]


# Nodes that answered in the last run, but not in this one


@pytest.fixture
def days(monkeypatch):
    """The day of the wall clock, in a list so that tests can change it."""
    days = [100]
    monkeypatch.setattr(time, "time", lambda: days[0] * DAY)
    return days


@pytest.fixture
async def later(state, days):
    """The next run of an agent that has met n3."""
    Run(state, N3, has_key=True).save()
    return Run(state)


async def test_absent_node_is_reported_missing_for_a_week_even_across_restarts(state, later, days):
    later.save()
    days[0] += 6.9
    assert later.awaited() == Run(state).awaited() == ([N3.node_id], (MISSED,))
    days[0] += 0.2
    assert later.awaited() == Run(state).awaited() == ([], ())
    assert later.memory.absent_peer_name(N3.node_id) == "n3"


async def test_node_that_returned_at_another_address_is_not_reported_missing(later):
    later.members = [attrs.evolve(N3, addr="10.0.0.77:7931")]
    assert (later.awaited(), later.memory.absent_peer_name(N3.node_id)) == (([], ()), None)


async def test_node_reported_gone_by_peers_counts_as_missing_until_its_address_is_reused(later):
    later.bury_n3(State.LEFT, 60)
    assert later.awaited() == ([N3.node_id], (MISSED,))
    later.meet(THREE)
    assert later.awaited() == ([N3.node_id], ())


async def test_node_that_left_delays_key_rotation_but_is_not_reported_missing(state):
    Run(state, attrs.evolve(N3, state=NodeState.LEFT), has_key=True).save()
    assert (Run(state).awaited(), load_peer_addresses(state)) == (([N3.node_id], ()), ())


@pytest.mark.parametrize("wanted", ["n3", "10.0.0.3:7931", "3333", "3" * 32])
async def test_missing_node_can_be_forgotten_by_name_address_or_id(state, later, wanted):
    assert later.forget("n4") is later.forget("") is None
    assert later.forget(wanted) == MISSED
    assert (later.awaited(), later.not_asked, state.load("peers")) == (([], ()), [THREE], [])


@pytest.mark.parametrize("wanted", ["n3", N3.node_id])
async def test_a_script_can_still_forget_the_old_id_of_a_reinstalled_machine(state, later, wanted):
    later.members = [attrs.evolve(N3, node_id="5" * 32)]
    later.save()
    assert N3.node_id not in Run(state).memory.rows
    assert [later.forget(wanted) for _ in range(2)] == [MISSED, None]


async def test_reinstalling_one_machine_keeps_the_other_stored_peers(state):
    other = NodeRecord(node_id="4" * 32, name="n4", addr="10.0.0.4:7931")
    Run(state, N3, other, has_key=True).save()
    assert [*Run(state, attrs.evolve(N3, node_id="5" * 32)).memory.absent_peers()] == [other.node_id]


async def test_forgetting_a_missing_node_is_written_to_disk_immediately(state):
    state.save("peers", addresses := [N3.addr, "10.0.0.4:7931"])
    assert all(map(Run(state).forget, addresses))
    assert state.load("peers") == []


@pytest.mark.parametrize(("is_certain", "rows"), [(True, []), (False, [N3.node_id])])
async def test_node_forgotten_on_another_node_is_not_reported_missing_after_a_restart(state, later, is_certain, rows):
    later.bury_n3(State.LEFT, DAY, is_forgotten=is_certain)
    later.save()
    assert (Run(state).awaited(), load_peer_addresses(state), [*Run(state).memory.rows]) == (([], ()), (), rows)


@pytest.mark.usefixtures("disk")
async def test_forget_issued_on_another_node_is_written_to_disk_within_seconds(state, later, nursery, autojump_clock):
    nursery.start_soon(later.memory.run)
    await trio.sleep(130)
    later.bury_n3(State.LEFT, DAY, is_forgotten=True)
    await trio.sleep(3 * MIN_SAVE_DELAY_SECONDS + 0.1)
    assert state.load("peers") == []


# Nodes that have been dead for over a day

DEAD = attrs.evolve(MISSED, died_at=97 * DAY)


@pytest.mark.parametrize("restarts", [0, 2])
async def test_dead_node_is_reported_missing_and_blocks_key_rotation_for_a_week(state, later, days, restarts):
    later.bury_n3(State.DEAD, 3 * DAY)
    later.save()
    for _ in range(restarts):
        later = Run(state)
        later.save()
    assert later.awaited() == ([N3.node_id], (DEAD,))
    days[0] += 3.9
    assert later.awaited() == ([N3.node_id], (DEAD,))
    days[0] += 0.2
    assert later.awaited() == later.awaited() == ([], ())


@pytest.mark.parametrize(("other", "missed"), [({"addr": "10.0.0.9:7931"}, ()), ({"name": "other"}, (DEAD,))])
async def test_dead_node_stops_being_missing_when_its_name_is_reused_but_not_its_address(later, other, missed):
    later.bury_n3(State.DEAD, 3 * DAY)
    later.members = [attrs.evolve(N3, node_id="5" * 32, **other)]
    assert later.awaited() == ([peer.node_id for peer in missed], missed)
    assert N3.node_id in later.memory.absent_peers()


# Files of older releases, and damaged ones


@pytest.mark.parametrize("entry", [["$(reboot)"], ["z" * 32, "n3"], None])
async def test_stored_peer_without_a_valid_id_is_reported_by_its_address_only(state, entry):
    state.save("peers", [N3.addr, {N3.addr: entry, "5": None}])
    Run(state).save()
    assert Run(state).awaited() == ([], (KnownPeer(N3.addr),))
    assert Run(state, N3).memory.absent_peers() == {}
    assert Run(state).forget(N3.addr) is not None


async def test_absent_peer_with_two_stored_addresses_keeps_both_until_it_returns(state):
    addresses = [N3.addr, "10.0.0.4:7931"]
    state.save("peers", [*addresses, {address: [N3.node_id, "n3"] for address in addresses}])
    Run(state).save()
    assert [row.address for row in Run(state).memory.absent_peers().values()] == addresses
    assert Run(state).memory.missing_peers() == (MISSED,)
    assert Run(state, N3).memory.absent_peers() == {}


@pytest.mark.parametrize("table", ["holders", "dead", "rows"])
@pytest.mark.parametrize(
    "junk",
    [
        *(7, [], {"x": 1}, {"3": ["", "n3", 1 << 40]}, {"3": ["n3", 0, "k"]}, {"": ["n3", 0, "k"]}),
        *({N3.node_id: entry} for entry in ("abc", ["n3"], ["", "n3", None], ["a b", 0, "k"])),
    ],
)
async def test_corrupt_stored_peer_table_is_ignored(state, table, junk):
    state.save("peers", [{table: junk}, None])
    assert Run(state).memory.rows == {}
