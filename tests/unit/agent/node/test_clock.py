import time

import msgpack
import pytest
from shoal.agent.node.clock import (
    Clock,
    ClockReading,
    describe_skew,
    monotonic_with_suspend,
    offset_to_local_clock,
    skew_from_cluster_median,
)
from shoal.agent.node.sections import RecordPayload
from shoal.capabilities import NodeCapabilities
from shoal.gossip import Member, State

YEARS = 10 * 365 * 86400.0


class Machine:
    """A machine whose wall clock is wrong by some seconds. The real time begins at 1 700 000 000."""

    def __init__(self, wrong=0.0, booted=1000.0):
        self.true, self.wrong, self.booted = 1_700_000_000.0, wrong, booted
        self.clock = Clock(lambda: self.true + self.wrong, lambda: self.booted)

    def wait(self, seconds):
        self.true += seconds
        self.booted += seconds


def heard(began_at):
    return Member(
        node_id=bytes(16), generation=1, incarnation=0, address=None, state=State.ALIVE, since=0.0, sections={},
        vitals=None, vitals_at=None, udp_broken=False, began_at=began_at,
    )  # fmt: skip


def test_agent_clock_advances_steadily_when_the_wall_clock_is_stepped():
    machine = Machine(wrong=YEARS)
    before = machine.clock.unix()
    machine.wait(5.0)
    machine.wrong = 0.0
    assert machine.clock.unix() == before + 5.0
    assert machine.clock.wall_step == -YEARS


@pytest.mark.parametrize("wrong", [-50 * YEARS / 10, -90.4, 0.0, 3.7, YEARS])
@pytest.mark.parametrize("started", [0.0, 7.3, 86400.0])
def test_timestamp_from_a_node_with_a_skewed_clock_is_converted_to_local_time(wrong, started):
    """The other node started its vitals clock 12.3 s before the reading.

    This node's clock then showed 500, or 500 + 1e9 as Unix time.
    """
    theirs = Machine(wrong)
    theirs.wait(started)
    vitals_clock = 12.3
    reading = ClockReading.from_clocks(theirs.clock, vitals_clock)
    event = theirs.clock.unix() + 30.0  # 30 s after the reading
    ours = event + offset_to_local_clock(heard(500.0), reading, epoch=1e9)
    assert ours == pytest.approx(500.0 + vitals_clock + 30.0 + 1e9, abs=0.11)


def test_clock_offset_is_zero_without_a_clock_reading_or_vitals():
    assert offset_to_local_clock(heard(5.0), None, 1e9) == 0.0
    assert offset_to_local_clock(heard(None), ClockReading(unix=5, ticks=7), 1e9) == 0.0


def test_comparing_clock_readings_detects_a_wall_clock_step():
    machine = Machine()
    first = ClockReading.from_clocks(machine.clock, 5.0)
    machine.wait(1000.4)
    assert first.has_same_clock_offsets(ClockReading.from_clocks(machine.clock, 1005.4))
    assert not first.has_same_clock_offsets(ClockReading.from_clocks(machine.clock, 5000.0)), (
        "the vitals counter continues from a forged value"
    )
    machine.wrong = 30.0
    assert not first.has_same_clock_offsets(ClockReading.from_clocks(machine.clock, 1005.4)), "NTP set the wall clock"


@pytest.mark.parametrize("given", [None, ClockReading(unix=1_700_000_000, ticks=55, step=-7)])
def test_clock_reading_round_trips_in_the_node_record(given):
    record = RecordPayload("n", "1", NodeCapabilities({}), clock=given)
    assert RecordPayload.decode(record.encode()) == record


@pytest.mark.parametrize("given", [None, 5, [], [1, 2], [1, 2, "x"], [1, True, 0], [1 << 50, 0, 0], {}, [None] * 3])
def test_malformed_clock_reading_decodes_as_none(given):
    wire = msgpack.unpackb(RecordPayload("n", "1", NodeCapabilities({})).encode())
    assert RecordPayload.decode(msgpack.packb([*wire, given])).clock is None
    assert RecordPayload.decode(msgpack.packb([*wire, [1, 2, 3, "later"], "later"])).clock is not None


def test_clock_skew_is_measured_against_the_cluster_median():
    assert skew_from_cluster_median([]) == 0.0
    assert skew_from_cluster_median([5.0]) == -5.0
    assert skew_from_cluster_median([0.1, YEARS]) == -0.1, "the clock that differs from the two others is wrong"
    assert skew_from_cluster_median([1e9, 2.0, -3.0]) == -2.0
    assert [describe_skew(seconds) for seconds in (0.0, 60.0, -61.0, 200.0, 9000.0, -YEARS)] == [
        "", "", "61 s behind", "3 min ahead", "2 h ahead", "3650 days behind",
    ]  # fmt: skip


def test_a_mac_reads_the_clock_that_runs_during_sleep(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sys.platform", "darwin")
        patch.setattr("time.clock_gettime", {time.CLOCK_MONOTONIC_RAW: 3600.0}.get)
        assert monotonic_with_suspend() == 3600
