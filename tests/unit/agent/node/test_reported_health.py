from shoal.agent.node.reported_health import SelfReportedHealth


def follow(health, seconds, error=None, start=0):
    """Ticks, with a report every 2 s unless `error` is None. Returns the second at which each verdict began."""
    began = {}
    for now in range(start + 1, start + seconds + 1):
        if error is not None and now % 2 == 0:
            health.record_check_result(error, now)
        overdue = health.tick(now)
        began.setdefault(overdue or health.labels.get("shoal.health", "ready"), now - start)
    return began


def test_self_reported_health_times_out_after_120_s_of_silence_or_30_s_of_failures():
    silent = "the worker did not answer its check for 120 s"
    assert follow(SelfReportedHealth(None, 0), 200) == {"ready": 1, "silent": 12, silent: 122}
    failing = "the worker failed its check for 30 s: no"
    assert follow(SelfReportedHealth(None, 0), 200, "no") == {"ready": 1, "failing": 4, failing: 32}


def test_one_success_makes_a_worker_ready_again():
    health = SelfReportedHealth(None, 0)
    follow(health, 20, "no")
    assert follow(health, 200, "", start=20) == {"failing": 1, "ready": 2}


def test_pause_of_the_agent_does_not_mark_the_worker_as_silent():
    health = SelfReportedHealth(5, 0)
    assert follow(health, 60, "", start=3600) == {"ready": 1}


def test_worker_reporting_between_ticks_stays_healthy_with_a_one_second_timeout():
    health = SelfReportedHealth(1, 0)
    for second in range(1, 100):
        if second % 2:
            health.record_check_result("", second - 0.01)
        assert (health.tick(second), health.labels) == ("", {})
