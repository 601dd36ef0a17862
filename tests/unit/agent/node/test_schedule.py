import msgpack
import pytest
from shoal.agent.errors import StateUnusable
from shoal.agent.node.clock import Clock
from shoal.agent.node.sections import SchedulePayload
from shoal.agent.node.state.directory import StateDirectory
from shoal.placement import Schedulable

from tests.unit.agent.node.blocking import BlockingSchedule

YEAR = 365 * 86400


@pytest.fixture
def state(tmp_path):
    directory = StateDirectory(tmp_path / "state")
    yield directory
    directory.close()


@pytest.fixture
def told():
    return []


class Time:
    """A wall clock, and a clock of the elapsed time."""

    def __init__(self):
        self.wall, self.passed = 5000.0, 10.0


@pytest.fixture
def time():
    return Time()


@pytest.fixture
def clock(time):
    return Clock(lambda: time.wall, lambda: time.passed)


def test_node_that_is_not_cordoned_publishes_no_scheduling_state(state, told, clock):
    schedule = BlockingSchedule(state, told.append, clock)
    schedule.publish_unless_default()
    assert (schedule.current, told) == (SchedulePayload(), [])
    assert not schedule.change(Schedulable.YES)
    assert told == []


@pytest.mark.parametrize("kind", [Schedulable.CORDONED, Schedulable.DRAINING])
def test_cordon_or_drain_is_published_and_survives_a_restart(state, told, kind, clock):
    schedule = BlockingSchedule(state, told.append, clock)
    assert schedule.change(kind)
    assert not schedule.change(kind)
    assert [SchedulePayload.decode(payload) for payload in told] == [SchedulePayload(kind, since=5000)]
    again = BlockingSchedule(state, told.append, clock)
    again.publish_unless_default()
    assert again.current == SchedulePayload(kind, since=5000)
    assert told[1] == told[0]
    again.change(Schedulable.YES)
    assert BlockingSchedule(state, told.append, clock).current == SchedulePayload()


def test_cordon_works_without_a_state_directory(told, clock):
    schedule = BlockingSchedule(None, told.append, clock)
    schedule.change(Schedulable.CORDONED)
    assert (schedule.current.schedulable, len(told)) == (Schedulable.CORDONED, 1)


def test_a_change_that_cannot_be_stored_is_refused(state, told, monkeypatch, clock):
    def full(_name, _value):
        raise StateUnusable("here", "no space left")

    monkeypatch.setattr(state, "save", full)
    schedule = BlockingSchedule(state, told.append, clock)
    with pytest.raises(StateUnusable):
        schedule.change(Schedulable.CORDONED)
    assert (schedule.current, told) == (SchedulePayload(), [])


def test_ending_a_drain_keeps_the_nodes_stored_weight(state, told, clock):
    state.save("schedule", {"state": "draining", "weight": 30})
    schedule = BlockingSchedule(state, told.append, clock)
    schedule.change(Schedulable.YES)
    assert SchedulePayload.decode(told[0]) == SchedulePayload(Schedulable.YES, 30, since=5000)


@pytest.mark.parametrize(
    "junk",
    [
        3,
        [],
        {},
        {"state": "asleep", "weight": 1},
        {"state": "yes", "weight": True},
        {"state": "yes"},
        {"state": "draining", "weight": 100, "deadline": "soon"},
    ],
)
def test_malformed_schedule_file_is_reported_as_damaged_and_ignored(state, told, junk, clock):
    state.save("schedule", junk)
    assert BlockingSchedule(state, told.append, clock).current == SchedulePayload()
    assert [event for event, _ in state.warnings] == ["state.damaged"]


def test_drain_keeps_its_reason_and_deadline_across_a_clock_step_and_a_restart(state, told, clock, time):
    schedule = BlockingSchedule(state, told.append, clock)
    schedule.change(Schedulable.DRAINING, reason="kernel", deadline_s=600)
    assert schedule.current == SchedulePayload(Schedulable.DRAINING, 100, "kernel", 5000, 5600)
    # The wall clock is set back by an hour. The deadline stays the same here, and after a restart.
    time.passed, time.wall = 110.0, 5100.0 - 3600
    assert schedule.seconds_to_deadline() == 500
    schedule.change(weight=50)
    again = BlockingSchedule(state, told.append, Clock(lambda: time.wall, lambda: 0.0, lambda: "next boot"))
    assert (again.current.weight, again.current.reason, again.seconds_to_deadline()) == (50, "kernel", 500)
    schedule.change(Schedulable.CORDONED)
    assert schedule.current == SchedulePayload(Schedulable.CORDONED, 50, since=5100)
    assert schedule.change(Schedulable.YES)
    assert not schedule.change(Schedulable.YES, weight=50)
    assert schedule.change(weight=100)
    assert schedule.current == SchedulePayload()


def test_drain_keeps_its_duration_when_a_reboot_sets_the_clock_back(state, told, clock, time):
    schedule = BlockingSchedule(state, told.append, clock)
    schedule.change(Schedulable.DRAINING, reason="kernel", deadline_s=600)
    again = BlockingSchedule(state, told.append, Clock(lambda: 1000.0, lambda: 0.0, lambda: "next boot"))
    assert again.current == SchedulePayload(Schedulable.DRAINING, 100, "kernel", 1000, 1600)


@pytest.mark.parametrize("wrong", [-57 * YEAR, 5 * YEAR])
def test_drain_deadline_is_adjusted_when_the_clock_is_corrected_across_a_restart(state, told, wrong):
    """A machine without a clock battery once reported `draining 20811d, 20811d overdue`."""
    schedule = BlockingSchedule(state, told.append, Clock(lambda: 1.8e9 + wrong, lambda: 30.0))
    schedule.change(Schedulable.DRAINING, deadline_s=600)
    again = BlockingSchedule(state, told.append, Clock(lambda: 1.8e9 + 60, lambda: 90.0))
    assert again.current == SchedulePayload(Schedulable.DRAINING, 100, since=1_800_000_000, deadline=1_800_000_600)


@pytest.mark.parametrize(
    ("fields", "read"),
    [
        ([1, 100], SchedulePayload(Schedulable.CORDONED)),
        ([1, 100, "why", 5, 9], SchedulePayload(Schedulable.CORDONED, 100, "why", 5, 9)),
        ([1, 100, "two\nlines", -1, True, "later"], SchedulePayload(Schedulable.CORDONED)),
        ([1, 100, "x" * 201, 1 << 50, "9"], SchedulePayload(Schedulable.CORDONED)),
        ([1, 100, 7], SchedulePayload(Schedulable.CORDONED)),
    ],
)
def test_invalid_reason_or_times_are_dropped_without_losing_the_schedule(fields, read):
    assert SchedulePayload.decode(msgpack.packb(fields)) == read


def test_cordon_caused_by_a_full_disk_does_not_survive_a_restart(state, told, clock, time):
    schedule = BlockingSchedule(state, told.append, clock)
    for reason in ("", "full", "full"):
        schedule.set_full_disk_cordon(reason)
        time.passed += 5
    assert [SchedulePayload.decode(each).reason for each in told] == ["full"]
    schedule.change(Schedulable.YES, weight=50)
    assert (schedule.current.schedulable, schedule.current.weight) == (Schedulable.CORDONED, 50)
    assert BlockingSchedule(state, told.append, clock).current.schedulable is Schedulable.YES


def test_operator_cordon_remains_after_the_disk_full_cordon_is_lifted(state, told, clock):
    schedule = BlockingSchedule(state, told.append, clock)
    schedule.set_full_disk_cordon("full")
    schedule.change(Schedulable.CORDONED, reason="repair")
    schedule.set_full_disk_cordon("")
    assert [SchedulePayload.decode(each).reason for each in told] == ["full", "repair"]
