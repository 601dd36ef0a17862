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


def test_silence_and_failures_have_the_limits_of_servers():
    silent = "the worker did not answer its check for 120 s"
    assert follow(SelfReportedHealth(None, 0), 200) == {"ready": 1, "silent": 12, silent: 122}
    failing = "the worker failed its check for 30 s: no"
    assert follow(SelfReportedHealth(None, 0), 200, "no") == {"ready": 1, "failing": 4, failing: 32}


def test_one_success_makes_a_worker_ready_again():
    health = SelfReportedHealth(None, 0)
    follow(health, 20, "no")
    assert follow(health, 200, "", start=20) == {"failing": 1, "ready": 2}


def test_a_pause_of_the_agent_is_not_the_workers_silence():
    health = SelfReportedHealth(5, 0)
    assert follow(health, 60, "", start=3600) == {"ready": 1}


def test_the_shortest_limit_spares_a_worker_whose_reports_fall_between_the_ticks():
    health = SelfReportedHealth(1, 0)
    for second in range(1, 100):
        if second % 2:
            health.record_check_result("", second - 0.01)
        assert (health.tick(second), health.labels) == ("", {})
