"""Only evidence ends an attempt, and what was given up is ended when its node returns."""

import random
from types import SimpleNamespace

import pytest
from shoal.agent import Job
from shoal.agent.errors import NoMatch
from shoal.agent.jobs.claiming.agent_client import NodeAbsence
from shoal.agent.jobs.detached.runner_messages import (
    CopyStatus,
    EndKeeper,
    ForgetCopy,
    PrepareCopy,
    StartKeeper,
    WatchCopyStatus,
    WatchJobsOfOldNodeId,
)
from shoal.agent.jobs.model.cancel_reasons import with_cancel_reason
from shoal.agent.jobs.model.keeper_messages import (
    LEFTOVER_PROCESSES_WARNING,
    LOST,
    CopyEnded,
    CopyReady,
    CopyStarted,
    LogSpan,
)
from shoal.agent.jobs.model.spec import JobTerms
from shoal.agent.jobs.queue.attempt import ENDED, GIVEN_UP, ORDERED, UNSENT, TaskAttempt
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.queue.reports import JobReports
from shoal.agent.jobs.queue.task_logs import check_attempt_has_logs
from shoal.agent.protocol.evictions import Cancellation

DAY = 86400
SILENT, CUT_OFF = NodeAbsence(name="a", hears_others=True), NodeAbsence(name="a")
FORGOTTEN = NodeAbsence(name="a", is_forgotten=True)


def miss(queue, absence, seconds=0, every=60):
    queue.links.down["a"] = "a is not in the cluster"
    queue.dispatcher.handle_link_ended("a", absence)
    for _ in range(seconds // every):
        queue.now += every
        queue.dispatcher.handle_link_ended("a", absence)
    queue.dispatcher.tick()


@pytest.mark.parametrize(
    ("absence", "every"),
    [(CUT_OFF, 60), (None, 60), (SILENT, DAY)],
    ids=["this node hears nobody", "only ssh fails", "the queue did not run"],
)
def test_task_stays_unknown_for_days_if_its_node_is_not_confirmed_to_be_down(queue, absence, every):
    queue.submit(retries=1)
    queue.start()
    miss(queue, absence, 2 * DAY, every)
    assert (queue.states(), queue.pending_requests()) == (["unknown"], {})


def test_task_is_marked_lost_after_its_node_is_silent_for_a_full_day(queue):
    queue.submit()
    queue.start()
    miss(queue, SILENT, DAY // 2)
    queue.dispatcher.handle_link_opened("a")
    miss(queue, SILENT, DAY - 60)
    assert queue.states() == ["unknown"]
    miss(queue, SILENT, 60)
    assert queue.tasks("state", "reason") == [("lost", "its node a was dead for 24h")]


@pytest.mark.parametrize("restarts", [False, True])
def test_old_attempt_is_stopped_when_its_forgotten_node_returns(queue, restarts):
    queue.submit(retries=1)
    old = queue.start()
    miss(queue, FORGOTTEN)
    queue.end(queue.start("b"), 0)
    if restarts:
        queue.restart()
    queue.links.wanted.clear()
    queue.wait(5)
    assert (queue.links.wanted, queue.dispatcher.attempts) == ({"a"}, {})
    queue.links.down.clear()
    queue.dispatcher.handle_link_opened("a")
    assert queue.links.sent[-2:] == [WatchCopyStatus(key=old), EndKeeper(key=old, is_superseded=True)]
    queue.end(old, 143)
    assert (queue.links.sent[-1], queue.store.load_attempts()) == (ForgetCopy(key=old), [])
    assert queue.tasks("state", "node", "attempt") == [("done", "b", 2)]


def come_back(queue, how="stalled"):
    """Lets node a answer again, on its old connection or on a new one. Returns the orders to stop that it gets."""
    queue.links.down.clear()
    queue.links.sent.clear()
    if how != "stalled":
        queue.dispatcher.handle_link_opened("a")
    queue.wait(1)
    return [message for message in queue.links.sent if isinstance(message, EndKeeper)]


def test_each_task_is_lost_after_the_time_of_its_own_job(queue):
    for fields in ({"lost_after_s": 120, "retries": 1}, {"lost_after_s": 180}, {}):
        queue.submit(**fields)
        queue.start()
    miss(queue, SILENT, 60)
    assert queue.states() == ["unknown"] * 3
    miss(queue, SILENT, 60)
    assert queue.states() == ["waiting", "unknown", "unknown"]
    miss(queue, SILENT, 60)
    assert queue.tasks("state", "reason")[1:] == [
        ("lost", "its node a was dead for 3m"),
        ("unknown", "a is not in the cluster"),
    ]


def test_time_in_which_this_node_was_cut_off_does_not_count_and_moves_the_forecast(queue):
    queue.submit(lost_after_s=100)
    queue.start()
    began = queue.now
    miss(queue, SILENT, 60)
    assert queue.tasks("unknown_since", "lost_at") == [(began, began + 100)]
    miss(queue, CUT_OFF, 600)
    assert queue.tasks("unknown_since", "lost_at") == [(began, None)]
    queue.now += 60  # this node hears the others again only at the end of this minute
    miss(queue, SILENT)
    assert queue.tasks("state", "lost_at") == [("unknown", queue.now + 40)]


def test_silence_that_ends_on_the_same_connection_is_not_added_to_the_next(queue):
    queue.submit(lost_after_s=100)
    queue.start()
    miss(queue, SILENT, 60)
    come_back(queue)
    assert queue.tasks("state", "unknown_since") == [("running", None)]
    miss(queue, SILENT, 60)
    assert queue.states() == ["unknown"]


@pytest.mark.parametrize("how", ["stalled", "new login", "new queue"])
def test_old_attempt_counts_again_if_its_node_returns_before_the_retry_starts(queue, how):
    queue.submit(retries=1, lost_after_s=60)
    old = queue.start()
    miss(queue, SILENT, 60)
    assert list(queue.pending_requests()) == ["1"]
    if how == "new queue":
        queue.restart()
    assert (come_back(queue, how), queue.pending_requests()) == ([], {})
    queue.restart()
    assert queue.tasks("state", "node", "attempt", "reason") == [("running", "a", 1, None)]
    queue.end(old, 1)
    assert queue.states() == ["waiting"], "the task still has its retry"


def test_old_attempt_counts_again_if_its_node_grants_the_retry_before_the_next_tick(queue, grant):
    queue.submit(retries=1, lost_after_s=60)
    queue.start()
    miss(queue, SILENT, 60)
    queue.links.down.clear()  # the stalled connection answers again
    queue.dispatcher.reconcile_requests()
    waiter = queue.pending_requests()["1"]
    queue.dispatcher.handle_grant(waiter, grant("a"))
    assert (queue.tasks("state", "attempt"), waiter.is_closed) == ([("running", 1)], True)


def test_result_of_the_old_attempt_counts_if_it_arrives_before_the_retry_starts(queue):
    queue.submit(retries=1, lost_after_s=60)
    old = queue.start()
    miss(queue, SILENT, 60)
    queue.end(old, 0)
    assert (queue.tasks("state", "attempt"), queue.pending_requests()) == ([("done", 1)], {})
    assert queue.store.load_attempts() == []


@pytest.mark.parametrize("how", ["stalled", "new login"])
@pytest.mark.parametrize("retry_has", ["prepare", "start"])
def test_old_attempt_is_killed_once_its_retry_has_a_node(queue, how, retry_has):
    queue.submit(retries=1, lost_after_s=60)
    old = queue.start()
    miss(queue, SILENT, 60)
    getattr(queue, retry_has)("b")
    assert come_back(queue, how) == [EndKeeper(key=old, is_superseded=True)]


def test_wait_in_python_warns_once_of_an_unknown_task(queue, caplog):
    target = JobId(job=queue.submit(lost_after_s=60))
    queue.start()
    silences = iter([1, 1, 60])

    def await_job(_request):
        miss(queue, SILENT, next(silences))
        return JobReports(queue.store, queue.dispatcher, queue.now).job_summary(target)

    job = Job("1@alpha")
    job._known = SimpleNamespace(call=await_job)
    assert job.wait() is False
    (warning,) = caplog.messages
    assert "counts as lost at" in warning
    assert warning.endswith("shoal cancel 1@alpha && shoal retry 1@alpha")


def test_lost_task_without_a_retry_stays_lost_and_may_save_its_work(queue):
    queue.submit(lost_after_s=60)
    old = queue.start()
    miss(queue, SILENT, 60)
    assert (come_back(queue), queue.states()) == ([EndKeeper(key=old)], ["lost"])


@pytest.mark.parametrize("is_retried", [False, True])
def test_cancel_is_kept_off_a_stalled_connection_and_kills_only_after_a_retry(queue, is_retried):
    job = JobId(job=queue.submit())
    old = queue.start()
    miss(queue, SILENT)
    queue.links.sent.clear()
    queue.links.send = lambda _, message: queue.links.sent.append(message)  # a stalled connection takes messages
    queue.dispatcher.cancel(job)
    assert queue.links.sent == []
    if is_retried:
        queue.store.retry_tasks(job)
    assert come_back(queue) == [EndKeeper(key=old, is_superseded=is_retried)]


@pytest.mark.parametrize("was_start_reported", [False, True])
def test_attempt_that_is_cancelled_on_a_silent_node_counts_so_its_retry_keeps_the_log(queue, was_start_reported):
    job = JobId(job=queue.submit(log=b"out", truncates_log=True))
    old = queue.prepare()
    assert queue.links.last(PrepareCopy).truncates_log
    queue.hear(old, ready=CopyReady())
    if was_start_reported:
        queue.hear(old, started=CopyStarted(at=queue.now))
    queue.restart()
    miss(queue, SILENT)
    queue.dispatcher.cancel(job)
    come_back(queue)
    queue.end(old, 0)
    assert queue.tasks("state", "node", "attempt") == [("cancelled", "a", 1)]
    if not was_start_reported:
        report = JobReports(queue.store, queue.dispatcher, queue.now).job_summary(job)["shown"]
        with pytest.raises(NoMatch, match="no record of attempt 1 of 1; look in its log on the node"):
            check_attempt_has_logs([report], 1)

    queue.store.retry_tasks(job)
    queue.dispatcher.reconcile_requests()
    queue.start("b")
    assert not queue.links.last(PrepareCopy).truncates_log
    assert queue.tasks("state", "node", "attempt") == [("running", "b", 2)]


def test_multi_node_attempt_whose_other_copy_was_stopped_is_not_reinstated(queue):
    queue.submit(retries=1, lost_after_s=60)
    second = queue.prepare("a", "b")
    first = second[:-1] + "0"
    for key in (first, second):
        queue.hear(key, ready=CopyReady())
    miss(queue, SILENT, 60)
    assert come_back(queue) == [EndKeeper(key=first, is_superseded=True)]
    queue.end(second, 143)
    assert queue.states() == ["waiting"]


def test_attempt_on_a_forgotten_node_is_dropped_when_its_job_record_expires(queue):
    queue.submit()
    queue.start()
    miss(queue, FORGOTTEN)
    queue.store.remove_expired_jobs(queue.now + 31 * DAY)
    queue.wait(5)
    assert queue.store.load_attempts() == []


def test_multi_node_task_that_lost_a_node_is_retried_only_after_its_other_replicas_stop(queue):
    queue.submit(retries=1)
    second = queue.prepare("a", "b")
    for key in (second[:-1] + "0", second):
        assert not any(isinstance(each, StartKeeper) for each in queue.links.sent)
        queue.hear(key, ready=CopyReady())
    miss(queue, FORGOTTEN)
    assert (queue.links.sent[-1], queue.pending_requests()) == (EndKeeper(key=second), {})
    queue.end(second, 143)
    assert (list(queue.pending_requests()), queue.store.load_attempts()[0].stages) == (["1"], [GIVEN_UP, ENDED])


def test_task_result_is_fetched_from_a_node_that_returned_with_a_new_id(queue):
    queue.submit()
    key = queue.start()
    miss(queue, SILENT.replace(successor_id="new"))
    assert (queue.states(), queue.links.sent[-1]) == (["unknown"], WatchJobsOfOldNodeId(keys=[key], node_id="a"))
    queue.hear(key, "new", started=CopyStarted(at=queue.now), ended=CopyEnded(code=0, wall_ms=5))
    assert (queue.states(), queue.links.sent[-1]) == (["done"], ForgetCopy(key=key))


@pytest.mark.parametrize(("seconds", "wanted"), [(5, {"a"}), (60, set())])
def test_queue_reconnects_to_a_node_that_disconnects_just_after_its_last_result(queue, seconds, wanted):
    queue.submit()
    queue.end(queue.start(), 0)
    queue.wait(seconds)
    queue.links.wanted.clear()
    queue.links.down["a"] = "the connection has ended"
    queue.wait(5)
    assert queue.links.wanted == wanted


def test_queue_asks_for_leftover_job_files_after_a_node_changes_its_id(queue):
    queue.submit()
    queue.prepare()
    miss(queue, SILENT.replace(successor_id="new"))
    assert (queue.states(), queue.links.sent[-1]) == (["waiting"], WatchJobsOfOldNodeId(keys=[], node_id="a"))


@pytest.mark.parametrize("key", ["unknown.0", "no-rank"])
def test_running_job_unknown_to_the_queue_is_stopped_and_its_status_file_removed(queue, key):
    queue.hear(key, started=CopyStarted(at=1.0))
    queue.end(key, 143)
    assert queue.links.sent == [EndKeeper(key=key, is_superseded=True), ForgetCopy(key=key)]


@pytest.mark.parametrize(("end", "expected"), [({"cause": LOST}, "waiting"), ({"wall_ms": 5}, "failed")])
def test_requeue_option_applies_to_a_lost_task_but_not_to_a_failed_task(queue, end, expected):
    queue.submit(requeues=1)
    queue.hear(queue.start(), started=CopyStarted(at=queue.now), ended=CopyEnded(code=75, **end))
    assert queue.states() == [expected]


def test_reasons_of_evictions_outlive_their_attempts_and_a_restart(queue):
    job = queue.submit(retries=1)
    lost = CopyEnded(code=75, cause=LOST)
    for end in (evicted("requeue"), lost, evicted("requeue"), CopyEnded(code=0, wall_ms=5)):
        queue.hear(queue.start(), started=CopyStarted(at=queue.now), ended=end)
    queue.restart()
    task = JobReports(queue.store, queue.dispatcher, queue.now).job_summary(JobId(job=job))["shown"]
    assert task["state"] == "done"
    assert task["eviction_reasons"] == [{"attempt": number, "reason": "evicted from a"} for number in (1, 3)]


def evicted(eviction):
    stop = Cancellation.from_answer({"stop": "was evicted from a", "eviction": eviction})
    return with_cancel_reason(CopyEnded(code=143, cause="cancelled", wall_ms=5), stop)


@pytest.mark.parametrize(
    ("eviction", "options", "expected"),
    [
        ("requeue", {}, ["waiting"] * 3),
        ("requeue", {"is_lost_if_evicted": True}, ["lost"]),
        ("lose", {"retries": 1}, ["waiting", "lost"]),
        ("", {}, ["lost"]),  # An agent of 0.19.0 has only the text.
    ],
)
def test_evicted_task_waits_again_for_free_unless_it_is_lost(queue, eviction, options, expected):
    queue.submit(**options)
    for state in expected:
        queue.hear(queue.start(), started=CopyStarted(at=queue.now), ended=evicted(eviction))
        assert queue.states() == [state]


def test_eviction_leaves_the_retries_for_failures(queue):
    queue.submit(retries=1)
    for end in (evicted("requeue"), CopyEnded(code=75, cause=LOST)):
        queue.hear(queue.start(), started=CopyStarted(at=queue.now), ended=end)
        assert queue.states() == ["waiting"]


def test_copy_that_dies_of_the_eviction_of_another_does_not_fail_the_task():
    nodes = ["a", "b"]
    attempt = TaskAttempt(
        claim_id="c", job=1, task=0, node_ids=nodes, nodes=nodes, stages=["ordered"] * 2, logs=[b""] * 2
    )
    for rank, end in ((1, CopyEnded(code=1, wall_ms=5)), (0, evicted("requeue"))):
        attempt = attempt.with_copy_status(
            rank, CopyStatus(key="", log=b"/log", started=CopyStarted(at=1.0), ended=end)
        )
    assert attempt.has_yielded


@pytest.mark.parametrize("seed", range(5))
def test_random_status_reports_never_change_the_result_of_a_finished_attempt(seed):
    chance, started = random.Random(seed), CopyStarted(at=1.0)
    news = [{"started": started}, {"ended": CopyEnded(code=0)}]
    news += [{"started": started, "ended": CopyEnded(code=code, wall_ms=1)} for code in (0, 0, 3)]
    for _ in range(100):
        nodes = {"node_ids": "ab", "nodes": "ab", "stages": [UNSENT] * 2, "logs": [b""] * 2}
        attempt = (
            TaskAttempt(claim_id="c", job=1, task=0, **nodes)
            .with_prepare_message_sent(0)
            .with_prepare_message_sent(1)
            .with_start_message_sent()
        )
        for _ in range(8):
            rank, before = chance.randrange(2), attempt
            assert attempt.with_copy_aborted_before_start(rank) == attempt == TaskAttempt.from_map(attempt.to_map())
            heard = attempt.with_copy_status(rank, CopyStatus(key="", **chance.choice(news)))
            attempt = chance.choice([heard, heard, attempt.with_copy_marked_lost(rank, "gone")])
            assert not before.is_over or (attempt.task_state, attempt.exit_code) == (
                before.task_state,
                before.exit_code,
            )


def test_attempt_is_stored_as_possibly_started_while_it_is_being_prepared(queue):
    queue.submit()
    queue.prepare()
    assert queue.store.load_attempts()[0].stages == [ORDERED]


def test_task_reason_warns_of_leftover_processes_from_any_copy():
    attempt = TaskAttempt(claim_id="c", job=1, task=0, node_ids="ab", nodes="ab", stages=[ORDERED] * 2, logs=[b""] * 2)
    for rank in (0, 1):
        end = CopyEnded(code=0, wall_ms=1, left_processes=rank == 0)
        attempt = attempt.with_copy_status(
            rank, CopyStatus(key=attempt.id_of_copy(rank), started=CopyStarted(at=1), ended=end)
        )
    assert (attempt.task_state, attempt.explain_state(JobTerms())) == ("done", LEFTOVER_PROCESSES_WARNING)


def test_gpu_memory_overuse_is_always_reported_but_ram_overuse_only_on_failure():
    def reason(code):
        attempt = TaskAttempt(claim_id="c", job=1, task=0, node_ids="a", nodes="a", stages=[ORDERED], logs=[b""])
        end = CopyEnded(code=code, wall_ms=1, gpu_overuse_mb=16, memory_warning="raise --memory")
        news = CopyStatus(key=attempt.id_of_copy(0), started=CopyStarted(at=1), ended=end)
        return attempt.replace(gpu_memory_mb=4).with_copy_status(0, news).explain_state(JobTerms())

    assert reason(0) == "the job took 20MiB of GPU memory, but had claimed 4MiB; raise --gpu-memory to 1GiB"
    assert reason(1) == f"exit code 1; raise --memory; {reason(0)}"


def test_disk_warning_of_any_copy_is_in_the_reason_of_a_done_task():
    attempt = TaskAttempt(claim_id="c", job=1, task=0, node_ids="ab", nodes="ab", stages=[ORDERED] * 2, logs=[b""] * 2)
    for rank, warning in enumerate(("/data is dead", "")):
        end = CopyEnded(code=0, wall_ms=1, disk_warning=warning)
        attempt = attempt.with_copy_status(rank, CopyStatus(key="", started=CopyStarted(at=1), ended=end))
    assert (attempt.task_state, attempt.explain_state(JobTerms())) == ("done", "/data is dead")


@pytest.mark.parametrize(("end", "is_shared"), [(None, True), (9, False)], ids=["runs", "flushes"])
def test_task_shares_its_log_only_with_one_that_still_writes(queue, end, is_shared):
    queue.submit(2)
    queue.hear(queue.start(), started=CopyStarted(at=queue.now, log=LogSpan(end=end)))
    queue.hear(second := queue.prepare(), ready=CopyReady())
    queue.hear(second, started=CopyStarted(at=queue.now, log=LogSpan(start=9)))
    assert [attempt.shares_log for attempt in queue.dispatcher.attempts.values()] == [is_shared] * 2
