"""The choice between failures that match the same work."""

from shoal.placement import FailureClass, Failures, FailureScope


def test_equally_narrow_failures_are_decided_by_severity_then_count():
    failures = Failures()
    failures = failures.recorded(FailureScope(node="a"), FailureClass.TIMEOUT, 0.0)
    failures = failures.recorded(FailureScope(workload_class="x"), FailureClass.EXEC_CRASH, 0.0)
    target = FailureScope(node="a", workload_class="x")
    assert failures.narrowest(target, 1.0).failure_class == FailureClass.EXEC_CRASH
    assert failures.deciding("x", 1.0).record_for_node("a").failure_class == FailureClass.EXEC_CRASH
    assert Failures(reversed(list(failures))).narrowest(target, 1.0).failure_class == FailureClass.EXEC_CRASH
