"""The keeper's deadlines, in virtual time."""

import random
import signal

import pytest
from shoal.agent.jobs.lifecycle.deadlines import NEVER, Deadlines, Step
from shoal.agent.jobs.model.keeper_messages import CANCELLED, LOST, TIMEOUT
from shoal.agent.jobs.model.spec import JobTerms

OF_SIGTERM, OF_SIGINT = 128 + signal.SIGTERM, 128 + signal.SIGINT


def running(*, is_detached=True, **terms):
    deadlines = Deadlines(JobTerms(**terms), 0, is_detached=is_detached)
    deadlines.started(0)
    return deadlines


def next_steps(deadlines):
    """Sleeps as the keeper does, and returns the time and what is then due."""
    now = deadlines.next_at()
    return pytest.approx(now), deadlines.take_due(now)


def test_a_command_without_a_limit_never_wakes_its_keeper():
    assert running().next_at() == NEVER


def test_only_a_detached_keeper_gives_up_waiting_for_the_order_to_start():
    assert Deadlines(JobTerms(), 5, is_detached=False).next_at() == NEVER
    assert next_steps(Deadlines(JobTerms(time_s=1), 5, is_detached=True)) == (65, [Step.FINISH])


def test_an_end_before_the_start_signals_nothing():
    deadlines = Deadlines(JobTerms(), 0, is_detached=False)
    deadlines.end(3, CANCELLED)
    assert (next_steps(deadlines), deadlines.cause) == ((3, [Step.FINISH]), CANCELLED)


def test_the_time_limit_brings_sigterm_and_after_the_grace_sigkill_until_all_are_gone():
    deadlines = running(time_s=100, grace_s=30)
    assert deadlines.take_due(99.9) == []
    assert [next_steps(deadlines) for _ in range(3)] == [
        (100, [Step.TERMINATE]),
        (130, [Step.KILL]),
        (130.05, [Step.KILL]),
    ]
    deadlines.gone(130.06)
    assert (next_steps(deadlines), deadlines.cause) == ((130.06, [Step.FINISH]), TIMEOUT)


def test_the_limit_of_the_claim_leaves_the_whole_grace():
    deadlines = running(time_s=100, grace_s=30)
    deadlines.claim_limit = 128
    assert [next_steps(deadlines), next_steps(deadlines)] == [(97.9, [Step.TERMINATE]), (127.9, [Step.KILL])]


def test_a_limit_that_moves_takes_the_deadlines_along():
    deadlines = running(time_s=100, grace_s=30)
    deadlines.claim_limit = 131
    assert deadlines.take_due(90) == []
    deadlines.time_s, deadlines.claim_limit = 200, 231
    assert next_steps(deadlines) == (200, [Step.TERMINATE])


def test_a_lost_claim_cuts_a_grace_short_and_changes_no_cause():
    deadlines = running(grace_s=30)
    deadlines.end(10, CANCELLED)
    assert deadlines.take_due(10) == [Step.TERMINATE]
    deadlines.lost(12, "no renewal", 5)
    deadlines.lost(16, "no renewal", 5)
    assert (next_steps(deadlines), deadlines.cause) == ((17, [Step.KILL]), CANCELLED)


def test_what_a_command_leaves_behind_gets_a_second_and_the_command_keeps_its_own_result():
    deadlines = running(time_s=10.5)
    deadlines.exited(5, 0)
    assert next_steps(deadlines) == (6, [Step.TERMINATE])
    late = running(time_s=10.5)
    late.exited(10, 0)
    assert (next_steps(late), late.cause, deadlines.cause) == ((10.5, [Step.TERMINATE]), "", "")


@pytest.mark.parametrize(
    ("number", "ends_at", "cause", "step"),
    [
        (signal.SIGTERM, 2, "", Step.TERMINATE_OTHERS),
        (signal.SIGTERM, 40, "", Step.TERMINATE),
        (signal.SIGTERM, 2, CANCELLED, Step.TERMINATE),
        (signal.SIGWINCH, 2, "", Step.TERMINATE),
    ],
)
def test_a_request_to_end_that_was_just_passed_on_is_not_repeated(number, ends_at, cause, step):
    deadlines = running(is_detached=False, grace_s=30)
    deadlines.passed(1, number)
    deadlines.end(ends_at, cause)
    assert deadlines.take_due(ends_at) == [step]


def test_ctrl_c_counts_as_passed_on():
    deadlines = running(is_detached=False)
    deadlines.exited(4, OF_SIGINT)
    assert (next_steps(deadlines), deadlines.passed_signal) == ((5, [Step.TERMINATE_OTHERS]), signal.SIGINT)


@pytest.mark.parametrize(("shutdown_at", "finish_at", "cause"), [(7.5, 7, LOST), (None, 8, "")])
def test_after_a_death_by_sigterm_the_keeper_waits_a_second_for_a_shutdown(shutdown_at, finish_at, cause):
    deadlines = running()
    deadlines.exited(7, OF_SIGTERM)
    deadlines.gone(7)
    assert deadlines.take_due(7) == []
    if shutdown_at:
        deadlines.shut_down(shutdown_at, "a shutdown")
    assert (next_steps(deadlines), deadlines.cause) == ((finish_at, [Step.FINISH]), cause)


def test_the_warning_comes_once_before_the_limit_and_again_before_an_extended_one():
    deadlines = running(time_s=100, grace_s=0, warning_signal="SIGUSR1", warning_s=30)
    deadlines.claim_limit = 100
    assert next_steps(deadlines) == (69.9, [Step.WARN])
    deadlines.claim_limit = 100.02
    assert deadlines.next_at() == pytest.approx(99.92)
    deadlines.time_s, deadlines.claim_limit = 200, 201
    assert [next_steps(deadlines) for _ in range(2)] == [(170, [Step.WARN]), (200, [Step.TERMINATE, Step.KILL])]


def test_a_warning_needs_a_limit_and_never_comes_at_the_start():
    assert running(warning_signal="SIGUSR1", warning_s=60).next_at() == NEVER
    assert next_steps(running(time_s=60, warning_signal="SIGUSR1", warning_s=90)) == (30, [Step.WARN])


def test_spared_workers_are_looked_after_only_while_there_are_any():
    deadlines = running(time_s=10, grace_s=30)
    assert next_steps(deadlines) == (10, [Step.TERMINATE])
    deadlines.spared(10)
    assert [next_steps(deadlines) for _ in range(2)] == [(10.2, [Step.TERMINATE_SPARED]), (40, [Step.KILL])]


@pytest.mark.parametrize(("notice_s", "ends_at"), [(NEVER, 30), (6, 14)])
def test_sparing_leaves_a_third_of_the_time_until_sigkill(notice_s, ends_at):
    deadlines, now = running(grace_s=30), 10
    deadlines.lost(now, "gone", notice_s)
    while deadlines.take_due(now) != [Step.END_SPARING]:
        deadlines.spared(now)
        now = deadlines.next_at()
    assert now == pytest.approx(ends_at, abs=0.21)


def test_whatever_happens_sigterm_comes_once_and_sigkill_before_the_claim_ends():
    for seed in range(500):
        chance = random.Random(seed)
        deadlines = running(time_s=chance.choice([None, 20, 500]), grace_s=chance.choice([0, 3, 30]))
        deadlines.claim_limit = 100
        facts = [
            ("end", CANCELLED),
            ("end",),
            ("lost", "", 5),
            ("exited", chance.choice([0, OF_SIGINT, OF_SIGTERM])),
            ("passed", signal.SIGINT),
            ("shut_down", "a shutdown"),
        ]
        coming = sorted((chance.uniform(0, 110), fact) for fact in chance.sample(facts, chance.randrange(5)))
        now, steps = 0, []
        while Step.KILL not in steps:
            if coming and coming[0][0] < deadlines.next_at():
                now, (name, *arguments) = coming.pop(0)
                getattr(deadlines, name)(now, *arguments)
            else:
                now = max(now, deadlines.next_at())
            steps += deadlines.take_due(now)
            assert deadlines.next_at() > now, seed
        assert steps in ([Step.TERMINATE, Step.KILL], [Step.TERMINATE_OTHERS, Step.KILL]), seed
        assert now < 100, seed


def serving(**terms):
    deadlines = running(publish="chat", **terms)
    deadlines.checked(may_serve=True)
    return deadlines


def test_a_worker_is_withdrawn_at_its_time_limit_and_keeps_its_whole_grace():
    deadlines = serving(time_s=100, grace_s=30)
    deadlines.claim_limit = 132  # a client of release 0.4 claims no time for a drain
    steps = [next_steps(deadlines) for _ in range(3)]
    assert steps == [(99.9, [Step.WITHDRAW]), (101.9, [Step.TERMINATE]), (131.9, [Step.KILL])]


def sigterm_after_a_cancel(deadlines, busy_from, busy_until):
    deadlines.end(now := 10, CANCELLED)
    deadlines.checked(may_serve=False)  # a late check changes nothing
    while Step.TERMINATE not in (steps := deadlines.take_due(now)):
        if Step.COUNT in steps:
            deadlines.counted(int(busy_from <= now < busy_until))
        now = max(now, deadlines.next_at())
    return pytest.approx(now)


@pytest.mark.parametrize(("round_trip_s", "terminated"), [(0.4, 11.05), (float("inf"), 12)])
def test_an_unused_worker_waits_for_distant_clients(round_trip_s, terminated):
    deadlines = serving()
    deadlines.unused(10, round_trip_s)
    assert sigterm_after_a_cancel(deadlines, 0, 0) == terminated


@pytest.mark.parametrize(("busy", "terminated"), [((0, 0), 10.25), ((10.24, 50), 50), ((10, 10.1), 12)])
def test_an_unused_worker_stops_quickly_unless_a_request_arrives(busy, terminated):
    deadlines = serving()
    deadlines.unused(10)
    assert sigterm_after_a_cancel(deadlines, *busy) == terminated


@pytest.mark.parametrize(
    ("terms", "busy", "terminated"),
    [
        ({}, (0, 0), 12),
        ({}, (0, 50), 50),
        ({}, (11.99, 50), 50),
        ({}, (0, NEVER), 129.9),
        ({"drain_time_s": 600}, (0, 400), 400),
        ({"drain_time_s": 0}, (0, NEVER), 11.9),
        ({"time_s": 40}, (0, NEVER), 42),
    ],
)
def test_sigterm_waits_for_requests_within_the_limits_and_the_whole_grace_follows(terms, busy, terminated):
    deadlines = serving(**terms)
    deadlines.claim_limit = 10 + JobTerms(publish="chat", **terms).ending_s
    assert sigterm_after_a_cancel(deadlines, *busy) == terminated
    assert next_steps(deadlines) == (terminated + 30, [Step.KILL])


@pytest.mark.parametrize(("limit", "terminated"), [(NEVER, 130), (41.1, 11), (20, 10)])
def test_a_claim_that_ends_sooner_cuts_the_drain_short(limit, terminated):
    deadlines = serving(grace_s=30)
    deadlines.claim_limit = limit
    assert sigterm_after_a_cancel(deadlines, 0, NEVER) == terminated


@pytest.mark.parametrize(
    "fact",
    [
        lambda each: each.lost(10, "gone", 5),
        lambda each: each.shut_down(10, "halt"),
        lambda each: each.checked(may_serve=False),
    ],
)
def test_there_is_no_such_moment_without_a_claim_at_a_shutdown_or_for_a_worker_that_does_not_serve(fact):
    deadlines = serving()
    fact(deadlines)
    deadlines.end(10, CANCELLED)
    assert next_steps(deadlines) == (10, [Step.WITHDRAW, Step.TERMINATE])


def test_a_worker_is_withdrawn_when_its_first_process_exits():
    deadlines = serving()
    deadlines.exited(10, 0)
    assert [next_steps(deadlines), next_steps(deadlines)] == [(10, [Step.WITHDRAW]), (11, [Step.TERMINATE])]


@pytest.mark.parametrize(
    ("before", "code", "is_left_behind"),
    [
        (lambda _: None, 0, True),
        (lambda _: None, 3, True),
        (lambda _: None, OF_SIGINT, False),
        (lambda deadlines: deadlines.passed(5, signal.SIGTERM), 0, False),
        (lambda deadlines: deadlines.end(5, CANCELLED), 0, False),
        (lambda deadlines: deadlines.end(4), 0, False),
        (lambda deadlines: deadlines.shut_down(5, "shutdown"), OF_SIGTERM, False),
    ],
    ids=["done", "failed", "Ctrl-C", "signal", "cancel", "another copy", "shutdown"],
)
def test_only_a_command_that_exits_by_itself_leaves_processes_behind(before, code, is_left_behind):
    deadlines = running(grace_s=30)
    before(deadlines)
    deadlines.exited(5, code)
    assert deadlines.take_due(6) in ([Step.TERMINATE], [Step.TERMINATE_OTHERS])
    assert deadlines.left_processes == is_left_behind
