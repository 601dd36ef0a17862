import json

import attrs
import pytest
from shoal.capabilities.values.values import INT_MAX, INT_MIN
from shoal.placement import (
    FailureClass,
    FailureRecord,
    Failures,
    FailureScope,
    History,
    HistoryRefused,
    Observation,
    Observations,
    ObservationScope,
    Task,
    history_from_plain,
    history_to_plain,
    infer_requirements,
    joined,
    observation_scope_for_requirements,
    recording_scope,
)
from shoal.placement.experience.failures import CLOCK_TOLERANCE_SECONDS, MAX_FAILURES, backoff_seconds
from shoal.placement.experience.observations import FRESH_SECONDS, MAX_OBSERVATIONS

DAY = 86_400.0


def run(node, at, **fields):
    return Observation(scope=ObservationScope(node=node, workload_class="go-build"), observed_at=at, **fields)


def history(*runs, failures=()):
    held = Failures()
    for scope, failure_class, at in failures:
        held = held.recorded(scope, failure_class, at)
    return History(observations=Observations(runs), failures=held)


FULL = history(
    run("a", 50.0, wall_ms=7, peak_ram_mb=100),
    run("b", 60.0, success=False, samples=3),
    failures=[(FailureScope(node="a"), FailureClass.TIMEOUT, 10.0), (FailureScope(node="b"), "exec-crash", 20.0)],
)


def test_a_run_history_round_trips_through_json():
    plain = history_to_plain(FULL)
    back = history_from_plain(json.loads(json.dumps(plain)))
    assert list(back.observations) == sorted(
        (seen.normalised() for seen in FULL.observations), key=lambda seen: -seen.observed_at
    )
    assert set(back.failures) == set(FULL.failures)


def test_a_size_limited_history_keeps_the_failures_and_the_newest_runs():
    many = history(
        *(run(f"node{number}", float(number)) for number in range(1, 500)),
        failures=[(FailureScope(node="a"), FailureClass.TIMEOUT, 10.0)],
    )
    version, runs, failures = history_to_plain(many, max_bytes=2000)
    assert (version, len(failures)) == (1, 1)
    assert [row[0] for row in runs] == [f"node{number}" for number in range(499, 499 - len(runs), -1)]
    assert 10 < len(runs) < 40


@pytest.mark.parametrize(
    "junk",
    [
        None,
        [],
        [1, [], []][:2],
        [2, [], []],
        [1, [[]], []],
        [1, [["a", "", "", "", "", 1.5, True, 1, 1, 1, 1]], []],
        [1, [["a", "", "", "", "", 1, 1, 1, 1, 1, 1]], []],
        [1, [[b"a", "", "", "", "", 1, True, 1, 1, 1, 1]], []],
        [1, [], [["a", "", "", "", "", "timeout", 1 << 64, 1, False]]],
        [1, {}, []],
    ],
)
def test_a_malformed_serialized_history_is_refused(junk):
    with pytest.raises(HistoryRefused):
        history_from_plain(junk)


@pytest.mark.parametrize("number", [INT_MAX, INT_MIN, 0])
def test_merging_histories_with_extreme_integers_keeps_the_sums_in_range(number):
    """The sums of five such nodes had more than 64 bits, and calls that returned them failed."""
    run = ["n1", "c", "", "", "", 100, True, number, number, number, number, 0]
    failure = ["n1", "c", "", "", "", "exec-crash", number, 200, False, 0]
    nodes = [history_from_plain([1, [run], [failure]]) for _ in range(5)]
    (seen,) = joined(nodes).observations
    (failed,) = joined(nodes).failures
    for value in (seen.samples, seen.wall_ms, seen.peak_ram_mb, seen.peak_vram_mb, failed.count):
        assert 0 <= value < 1 << 44


def test_merging_histories_combines_runs_and_does_not_count_a_failure_twice():
    mine = history(run("a", 10.0, wall_ms=100, samples=1, peak_ram_mb=5))
    theirs = history(
        run("A ", 20.0, wall_ms=400, samples=2, success=False),
        failures=[(FailureScope(node="a"), FailureClass.TIMEOUT, 0.0)],
    )
    both = joined([mine, theirs])
    (seen,) = both.observations
    assert (seen.wall_ms, seen.samples, seen.success, seen.peak_ram_mb) == (300, 3, False, 5)
    again = both.failures.merged(theirs.failures)
    assert list(again) == list(both.failures)


def test_pruning_drops_stale_runs_and_expired_failures():
    pruned = FULL.pruned(60.0 + FRESH_SECONDS)
    assert [seen.scope.node for seen in pruned.observations] == ["b"]
    assert len(pruned.failures) == 0
    assert len(FULL.pruned(100.0).failures) == 2


def test_run_and_failure_records_are_capped_by_dropping_the_oldest():
    observations = Observations(run(f"n{number}", float(number + 1)) for number in range(MAX_OBSERVATIONS + 10))
    assert len(observations) == MAX_OBSERVATIONS
    assert observations.get(ObservationScope(node="n0", workload_class="go-build")) is None
    failures = Failures(
        FailureRecord(scope=FailureScope(node=f"n{number}"), failure_class="timeout", expires_at=float(number))
        for number in range(MAX_FAILURES + 10)
    )
    assert len(failures) == MAX_FAILURES
    assert failures.get(FailureScope(node="n0")) is None


def test_failure_backoff_doubles_from_one_day_up_to_a_week():
    assert [backoff_seconds(count) / DAY for count in (-1, 0, 1, 2, 3, 4, 5, 10**9)] == [1, 1, 1, 2, 4, 7, 7, 7]


def test_a_tasks_runs_are_recorded_and_looked_up_under_the_same_scope():
    task = Task(workload_class="go-build", required_tools=("go", "git"))
    assert observation_scope_for_requirements("n", task, "go").tool == "go"
    assert recording_scope("n", task) == observation_scope_for_requirements("n", task)
    single = Task(workload_class="x", required_tools=("Ollama",))
    assert (recording_scope("n", single).tool, recording_scope("n", single).backend) == ("Ollama", "ollama")


def test_a_failing_workload_classifier_falls_back_to_keyword_matching():
    def broken(_):
        raise RuntimeError

    assert infer_requirements("go test", broken).task.workload_class == "go-build"
    assert infer_requirements("go test", lambda _: "batch-script").task.workload_class == "batch-script"
    assert infer_requirements("go test", lambda _: None).task.workload_class == "go-build"


def test_timestamps_too_far_in_the_future_are_clamped():
    """The time may come from a clock that is ten years ahead, or from a forger.

    Limits apply: no run in the future, and no failure that counts longer than the rules allow.
    """
    now, years = 1_000_000.0, 1e8
    scopes = [FailureScope(node=name) for name in "abcd"]
    failures = [
        FailureRecord(scope=scopes[0], failure_class="timeout", expires_at=now + years),
        FailureRecord(scope=scopes[1], failure_class="timeout", count=99, expires_at=now + years),
        FailureRecord(scope=scopes[2], failure_class="timeout", expires_at=now + 5.0),
        FailureRecord(scope=scopes[3], failure_class="timeout", expires_at=now + years).lifted(),
    ]
    runs = [
        Observation(scope=ObservationScope(node=name), observed_at=at) for name, at in (("a", now + 9), ("b", now - 9))
    ]
    cut = History(failures=Failures(failures), observations=Observations(runs)).bounded(now)
    left = [record.expires_at - now for record in cut.failures]
    assert left == [86_400.0, 7 * 86_400.0, 5.0, 86_400.0 + CLOCK_TOLERANCE_SECONDS]
    assert sorted(seen.observed_at for seen in cut.observations) == [now - 9, now]
    assert cut.bounded(now).failures.get(scopes[0]) == cut.failures.get(scopes[0])


def test_shifting_a_history_to_another_clock_moves_all_known_timestamps():
    record = FailureRecord(scope=FailureScope(node="a"), failure_class="timeout", expires_at=50.0)
    runs = [Observation(scope=ObservationScope(node=name), observed_at=at) for name, at in (("a", 5.0), ("b", 0.0))]
    moved = History(failures=Failures([record]), observations=Observations(runs)).shifted(-3.0)
    assert [held.expires_at for held in moved.failures] == [47.0]
    assert [seen.observed_at for seen in moved.observations] == [2.0, 0.0], "0 means that the time is unknown"


@pytest.mark.parametrize("apart", [-CLOCK_TOLERANCE_SECONDS + 1, 0.0, CLOCK_TOLERANCE_SECONDS])
def test_merging_keeps_the_override_of_a_failure_despite_clock_skew(apart):
    record = FailureRecord(scope=FailureScope(node="a"), failure_class="exec-crash", expires_at=1000.0)
    lifted = Failures([attrs.evolve(record.lifted(), expires_at=record.lifted().expires_at + apart)])
    for merged in (Failures([record]).merged(lifted), lifted.merged([record])):
        assert [held.overridden for held in merged] == [True]
