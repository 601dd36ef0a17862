import time
from types import SimpleNamespace

import attrs
import pytest
import trio
from shoal.agent.cluster.known_peers import (
    ABSENT_SECONDS,
    FIRST_SAVE_SECONDS,
    SAVE_SECONDS,
    KnownPeer,
    PeerMemory,
    remembered,
)
from shoal.agent.errors import StateUnusable
from shoal.agent.node.state.directory import StateDirectory
from shoal.gossip.values.effects import Changed, ChangeKind
from shoal.placement import NodeRecord, NodeState, View

HERE = ("10.0.0.1", 7931)


@pytest.fixture
def state(tmp_path):
    directory = StateDirectory(tmp_path / "state")
    yield directory
    directory.close()


@pytest.fixture
def live():
    """The addresses of the live members, including this node."""
    return [HERE]


class Gossip:
    """Stands for the gossip core: provides the addresses that it knows."""

    def __init__(self, live):
        self.live, self.silent, self.gone, self.tombstones = live, [], set(), set()
        self.dead = {}

    def long_dead(self):
        return self.dead

    def snapshot(self):
        return (*self.live, *self.silent)

    def missing_addresses(self):
        return tuple(self.silent)

    def heard_gone(self):
        return self.gone

    def forgotten(self):
        return self.tombstones

    def forget_address(self, address):
        self.silent = [each for each in self.silent if each != address]


@pytest.fixture
def gossip(live):
    return Gossip(live)


@pytest.fixture
def view():
    """The view that queries read, in a list so that tests can replace it."""
    return [View.of([])]


@pytest.fixture
def memory(state, gossip, view):
    return PeerMemory(state, HERE, gossip, lambda: view[0])


def test_the_others_come_back_at_the_next_start(state, live, memory):
    live += [("10.0.0.3", 7931), ("2001:db8::2", 7000)]
    memory.save()
    assert remembered(state) == (("10.0.0.3", 7931), ("2001:db8::2", 7000))


def test_a_node_without_peers_keeps_its_stored_addresses(state, live, memory):
    live.append(("10.0.0.2", 7931))
    memory.save()
    live.remove(("10.0.0.2", 7931))
    memory.save()
    assert remembered(state) == (("10.0.0.2", 7931),)


def test_the_keys_of_a_member_that_did_not_answer_yet_are_stored(state, gossip, memory, view):
    """An agent that is stopped a moment after it joined has no proven address."""
    other = NodeRecord(node_id="2" * 32, name="two")
    view[0] = View.of([other])
    memory.keys = lambda: {other.node_id: ("old",)}
    memory.save()
    assert [*PeerMemory(state, HERE, gossip, lambda: View.of([])).key_holders()] == [other.node_id]


def test_what_did_not_change_is_not_written_again(state, live, memory, monkeypatch):
    live += [("10.0.0.2", 7931), ("10.0.0.3", 7931)]
    memory.save()
    monkeypatch.setattr(state, "save", None)
    live.reverse()
    memory.save()


def test_a_failed_write_does_no_harm_and_is_repeated(state, live, memory, monkeypatch):
    def full(*_args):
        raise StateUnusable("/state/peers.json", "No space left on device")

    live.append(("10.0.0.2", 7931))
    with monkeypatch.context() as patch:
        patch.setattr(state, "save", full)
        memory.save()
    assert remembered(state) == ()
    memory.save()
    assert remembered(state) == (("10.0.0.2", 7931),)


@pytest.mark.parametrize("stored", [None, "text", 7, {}, {"a": 1}, [None], [7], [["10.0.0.2", 7931]], [""], ["x:1"]])
def test_what_is_no_address_is_passed_over(state, stored):
    state.save("peers", stored)
    assert remembered(state) == ()


def test_one_invalid_address_does_not_invalidate_the_others(state):
    state.save("peers", ["10.0.0.2:7931", "10.0.0.3:0", "host.example:1", "[2001:db8::2]:7000"])
    assert remembered(state) == (("10.0.0.2", 7931), ("2001:db8::2", 7000))


def test_without_a_state_directory_nobody_is_known():
    assert remembered(None) == ()


@pytest.fixture
def disk(monkeypatch):
    """Writes in the event loop instead of a thread, because the simulated clock ignores threads.

    `disk.gate` delays the writes.
    """

    class Disk:
        gate = None
        begun = trio.Event()

        async def write(self, save, addresses):
            self.begun.set()
            if self.gate is not None:
                await self.gate.wait()
            save(addresses)

    made = Disk()
    monkeypatch.setattr(trio.to_thread, "run_sync", made.write)
    return made


async def test_it_is_saved_soon_after_the_start_and_then_when_it_changed(live, memory, disk, nursery, autojump_clock):
    saved = []
    memory._state.save = lambda _name, value: saved.append((trio.current_time(), len(value) - 1))
    live.append(("10.0.0.2", 7931))
    nursery.start_soon(memory.run)
    await trio.sleep(1.5 * FIRST_SAVE_SECONDS)
    live.append(("10.0.0.3", 7931))
    await trio.sleep(5 * SAVE_SECONDS)
    assert saved == [(FIRST_SAVE_SECONDS, 1), (3 * FIRST_SAVE_SECONDS, 2)], "most peers are found in the first seconds"
    live.append(("10.0.0.4", 7931))
    await trio.sleep(SAVE_SECONDS)
    assert len(saved) == 3


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize("answers_after", [0, 3])
async def test_a_late_burst_of_joins_is_saved_once_within_seconds(live, memory, nursery, autojump_clock, answers_after):
    saved = []
    memory._state.save = lambda _name, value: saved.append(len(value) - 1)
    nursery.start_soon(memory.run)
    await trio.sleep(5 * SAVE_SECONDS + 10)

    async def join(number):
        memory.changed(Changed(bytes([number]), ChangeKind.JOINED), SimpleNamespace(is_transient=False))
        await trio.sleep(answers_after)
        live.append((f"10.0.1.{number}", 7931))

    for number in range(1, 10):
        nursery.start_soon(join, number)
        await trio.sleep(0.1)
    await trio.sleep(answers_after + FIRST_SAVE_SECONDS)
    assert saved == [9]


async def test_it_is_not_saved_twice_at_once(live, memory, disk, nursery, autojump_clock):
    """The agent stops while a slow write runs. A second write at the same time would damage the draft."""
    disk.gate = trio.Event()
    live.append(("10.0.0.2", 7931))
    nursery.start_soon(memory.run)
    await disk.begun.wait()
    memory.save()
    assert memory._state.load("peers") is None
    disk.gate.set()
    await trio.testing.wait_all_tasks_blocked()
    assert remembered(memory._state) == (("10.0.0.2", 7931),)


# Nodes that answered in the last run, but not in this one

N3 = NodeRecord(node_id="3" * 32, name="n3", addr="10.0.0.3:7931")
THREE = ("10.0.0.3", 7931)


@pytest.fixture
def later(state, live, memory, gossip, view):
    """The next run of the agent, in which n3 did not answer at its address."""
    live.append(THREE)
    view[0] = View.of([N3])
    memory.save()
    live.remove(THREE)
    gossip.silent.append(THREE)
    view[0] = View.of([])
    return PeerMemory(state, HERE, gossip, lambda: view[0])


def test_a_missed_node_is_reported_by_name(later):
    assert later.missed() == (KnownPeer("10.0.0.3:7931", "3" * 32, "n3"),)


def test_its_name_is_kept_until_it_answers(state, later, gossip, view):
    later.save()
    assert PeerMemory(state, HERE, gossip, lambda: view[0]).missed() == later.missed()
    gossip.silent.clear()
    assert later.missed() == ()


def test_a_node_that_returned_at_another_address_is_not_missed(later, view):
    view[0] = View.of([NodeRecord(node_id=N3.node_id, name="n3", addr="10.0.0.77:7931")])
    assert later.missed() == ()


def test_a_node_of_whose_end_others_tell_is_missed_until_another_has_its_address(later, gossip, view):
    gossip.silent, gossip.gone = [], {bytes.fromhex(N3.node_id), b"a stranger"}
    assert [peer.name for peer in later.missed()] == ["n3"]
    view[0] = View.of([NodeRecord(node_id="4" * 32, name="n3", addr=N3.addr)])
    assert later.missed() == ()


@pytest.mark.parametrize("wanted", ["n3", "10.0.0.3:7931", "3333", "3" * 32])
def test_it_is_forgotten_by_name_address_or_id(state, later, gossip, wanted):
    assert later.forget("n4") is None
    assert later.forget(wanted).name == "n3"
    assert (later.missed(), gossip.silent, remembered(state)) == ((), [], ())


def test_addresses_of_an_agent_without_names_are_told_as_they_are(state, gossip):
    state.save("peers", ["10.0.0.3:7931", {"10.0.0.3:7931": ["$(reboot)"], "5": None}])
    gossip.silent.append(THREE)
    memory = PeerMemory(state, HERE, gossip, lambda: View.of([]))
    assert memory.missed() == (KnownPeer("10.0.0.3:7931"),)
    assert memory.forget("10.0.0.3:7931") is not None


def test_a_forget_at_another_node_ends_it_for_good(state, later, gossip):
    gossip.tombstones.add(bytes.fromhex(N3.node_id))
    gossip.live.append(("10.0.0.2", 7931))
    later.save()
    assert (later.missed(), remembered(state)) == ((), (("10.0.0.2", 7931),))


def test_a_forget_at_another_node_lets_a_key_rotation_go_on(state, gossip):
    state.save("peers", [{"holders": {N3.node_id: ["n3", 0, "old"]}}])
    holders = PeerMemory(state, HERE, gossip, lambda: View.of([])).key_holders
    assert [*holders()] == [N3.node_id]
    gossip.tombstones.add(bytes.fromhex(N3.node_id))
    assert not holders()


def test_a_damaged_id_is_not_taken_for_a_node(state, gossip):
    state.save("peers", ["10.0.0.3:7931", {"10.0.0.3:7931": ["z" * 32, "n3"]}])
    gossip.silent.append(THREE)
    assert PeerMemory(state, HERE, gossip, lambda: View.of([])).missed() == (KnownPeer("10.0.0.3:7931"),)


# Nodes that have been dead for over a day

DAY = 86400
DEAD = KnownPeer(N3.addr, N3.node_id, "n3", died_at=100 * DAY)


@pytest.fixture
def days(memory, live, gossip, view, monkeypatch):
    """The days since n3 died and n4 left, in a list so that tests can change them. Neither is in the view any more."""
    days = [0]
    monkeypatch.setattr(time, "time", lambda: DEAD.died_at + days[0] * DAY)
    fake_trio = SimpleNamespace(current_time=lambda: days[0] * DAY, Event=trio.Event)
    monkeypatch.setattr("shoal.agent.cluster.known_peers.trio", fake_trio)
    live.append(THREE)
    view[0] = View.of([N3, NodeRecord(node_id="4" * 32, name="n4", addr="10.0.0.4:7931")])
    memory.keys = lambda: {record.node_id: ("old",) for record in view[0].records}
    memory.save()
    days[0], view[0], gossip.dead = 3, View.of([]), {bytes.fromhex(N3.node_id): 0.0}
    return days


def counted(memory):
    return [*memory.key_holders()], memory.missed()


@pytest.mark.parametrize("restarts", [0, 2])
def test_a_dead_node_is_missed_and_blocks_a_rotation_for_a_week(days, memory, state, gossip, view, restarts):
    for _ in range(restarts):
        memory.save()
        gossip.dead, gossip.silent = {}, [THREE]
        memory = PeerMemory(state, HERE, gossip, lambda: view[0])
    days[0] = 6.9
    assert counted(memory) == ([N3.node_id], (DEAD,))
    days[0] = 7.1
    assert counted(memory) == counted(memory) == ([], ())


@pytest.mark.usefixtures("days")
@pytest.mark.parametrize("end", ["forgotten here", "forgotten elsewhere", "returned"])
def test_a_dead_node_counts_no_more(memory, gossip, view, end):
    memory.save()
    if end == "forgotten here":
        assert memory.forget("n3") == DEAD
    elif end == "forgotten elsewhere":
        gossip.tombstones, gossip.dead = set(gossip.dead), {}
    else:
        view[0], gossip.dead = View.of([N3]), {}
    assert counted(memory) == ([], ())


@pytest.mark.usefixtures("days")
@pytest.mark.parametrize(("name", "missed"), [("n3", ()), ("other", (DEAD,))])
def test_a_dead_node_is_replaced_by_a_node_with_its_name_but_not_with_its_address(memory, view, name, missed):
    view[0] = View.of([attrs.evolve(N3, node_id="5" * 32, name=name)])
    assert counted(memory) == ([peer.node_id for peer in missed], missed)


@pytest.mark.parametrize("junk", [7, {"3": ["", "n3", 1 << 40]}, {"3" * 32: ["", "n3", None]}, {"3" * 32: "abc"}])
def test_a_damaged_table_of_dead_nodes_is_passed_over(state, gossip, junk):
    state.save("peers", [{"dead": junk}])
    assert PeerMemory(state, HERE, gossip, lambda: View.of([])).missed() == ()


# The keys of nodes that are down after a restart of all other agents

N2 = NodeRecord(node_id="2" * 32, name="n2")


@pytest.fixture
def restart(state, gossip, memory, view):
    """Stores a run in which n3 had left. Returns a function that starts the next run with some members."""
    view[0] = View.of([N2, attrs.evolve(N3, state=NodeState.LEFT)])
    memory.keys = lambda: {N2.node_id: ("new", "old"), N3.node_id: ("old",), "4" * 32: ("old",)}
    memory.save()
    return lambda *records: PeerMemory(state, HERE, gossip, lambda: View.of(records))


def test_an_absent_node_is_listed_with_its_keys_until_it_returns(restart):
    assert {node.name: node.keys for node in restart().key_holders().values()} == {"n2": ("new", "old"), "n3": ("old",)}
    again = restart(N2)
    assert [*again.key_holders()] == [N3.node_id]
    assert [again.name_of_absent(each.node_id) for each in (N2, N3)] == [None, "n3"]
    again.save()
    assert [*restart().key_holders()] == [N3.node_id], "also after one more restart"


@pytest.mark.parametrize("wanted", ["n3", "3333"])
def test_a_key_holder_can_be_forgotten(restart, state, wanted):
    run = restart(N2)
    assert run.forget("n4") is run.forget("") is None
    assert run.forget(wanted).node_id == N3.node_id
    assert state.load("peers") == []


def test_a_key_holder_is_forgotten_after_a_week(restart, monkeypatch):
    restart(N2).save()
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + ABSENT_SECONDS - 60)
    assert [*restart().key_holders()] == [N3.node_id]
    monkeypatch.setattr(time, "time", lambda: now + ABSENT_SECONDS + 60)
    assert restart().key_holders() == {}


@pytest.mark.parametrize(
    "junk", [7, [], {"x": 1}, {"3" * 32: ["n3"]}, {"3" * 32: ["a b", 0, "k"]}, {"3": ["n3", 0, "k"]}]
)
def test_what_is_no_holder_is_passed_over(restart, state, junk):
    state.save("peers", [{"holders": junk}, None, "10.0.0.1:7931"])
    assert restart().key_holders() == {}
