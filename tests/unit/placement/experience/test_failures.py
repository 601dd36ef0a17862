"""The choice between failures that match the same work."""

from shoal.placement import FailureClass, Failures, FailureScope


def test_the_more_severe_failure_wins_among_equally_specific_failure_records():
    failures = Failures()
    failures = failures.recorded(FailureScope(node="a"), FailureClass.TIMEOUT, 0.0)
    failures = failures.recorded(FailureScope(workload_class="x"), FailureClass.EXEC_CRASH, 0.0)
    target = FailureScope(node="a", workload_class="x")
    assert failures.narrowest(target, 1.0).failure_class == FailureClass.EXEC_CRASH
    assert failures.deciding("x", 1.0).record_for_node("a").failure_class == FailureClass.EXEC_CRASH
    assert Failures(reversed(list(failures))).narrowest(target, 1.0).failure_class == FailureClass.EXEC_CRASH
