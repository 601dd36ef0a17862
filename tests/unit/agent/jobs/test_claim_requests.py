"""What a queue asks the nodes for: whose turn it is, which nodes it avoids, and that passing faults pass."""

import pytest
from shoal.agent.errors import BadArgument, Refused, TryAgain
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.model.keeper_messages import CopyEnded, CopyStarted, exit_report_for_error
from shoal.agent.jobs.queue import server
from shoal.agent.jobs.queue.batch import BatchJob, JobId, validated_log_pattern
from shoal.agent.jobs.queue.reports import JobReports

NO_DIRECTORY = exit_report_for_error(Refused("no directory"))


def run(queue, node="a", code=0):
    """Runs the task that is next for a node, and returns its id."""
    queue.now += 1
    queue.end(queue.start(node), code)
    return queue.links.last(PrepareCopy).log.decode().removesuffix(".log")


@pytest.mark.parametrize("gpus", [(1, 1, 1, 1), (1, 2, 3, 4), (1, 1, 2, 2), (1, 2, 1, 2)])
def test_new_jobs_run_before_further_tasks_of_a_job_array_that_has_started(queue, gpus):
    queue.submit(9, gpus=gpus[0])
    order = [run(queue), run(queue)]
    queue.now += 60
    for tasks, each in zip((1, 9, 1), gpus[1:], strict=True):
        queue.submit(tasks, gpus=each)
    order += [run(queue) for _ in range(7)]
    assert order == ["1_0", "1_1", "2", "3_0", "4", "1_2", "3_1", "1_3", "3_2"]


@pytest.mark.parametrize("gpus", [1, 2])
def test_new_job_that_overtakes_an_array_inherits_the_waiting_time_of_the_array(queue, gpus):
    queue.submit(9)
    run(queue)
    queue.now += 600
    queue.submit(gpus=gpus)
    assert queue.pending_requests()["2"].args["waited_s"] == 605
    assert sorted(each.args["waited_s"] for each in queue.pending_requests().values())[:-1] in ([], [0])


def test_retried_task_avoids_the_nodes_where_it_failed(queue):
    queue.submit(3, retries=3)
    run(queue, "a", 1)
    assert queue.avoided() == {"1_0": ["a"], "1_1": []}
    assert run(queue, "b", 1) == "1_0"
    queue.restart()
    queue.dispatcher.reconcile_requests()
    assert queue.avoided() == {"1_0": ["a", "b"], "1_1": []}


def test_node_avoided_by_a_retried_job_stays_available_to_other_jobs(queue):
    queue.submit(retries=1)
    queue.submit()
    run(queue, "a", 1)
    queue.dispatcher.tick()
    assert queue.avoided() == {"1": ["a"], "2": []}


@pytest.mark.parametrize("are_others_down", [False, True])
def test_retried_task_may_reuse_the_node_where_it_failed_if_no_other_node_fits(queue, are_others_down):
    queue.submit(retries=1)
    run(queue, "a", 1)
    if are_others_down:
        queue.pending_requests()["1"].are_all_fitting_nodes_unavailable = True
        queue.dispatcher.tick()
    else:
        queue.refuse("1")
    assert queue.avoided() == {"1": []}


def test_running_task_counts_towards_max_running(queue):
    queue.submit(3, retries=1, max_running=1)
    run(queue, "a", 1)
    queue.start("a")
    assert queue.pending_requests() == {}


def test_tasks_that_are_still_starting_count_towards_max_running(queue):
    queue.submit(20, max_running=2)
    queue.prepare("a")
    assert list(queue.pending_requests()) == ["1_1"]
    queue.prepare("b")
    assert queue.pending_requests() == {}


@pytest.mark.parametrize("has_ended", [False, True])
def test_node_where_three_tasks_fail_immediately_is_avoided_only_by_that_job(queue, has_ended):
    queue.submit(20)
    key = queue.start("a")
    if has_ended:
        queue.end(key, 0)
    for _ in range(3):
        run(queue, "b", 127)
    assert "b is left out: 3 tasks in a row failed there at once, with exit code 127" in queue.tasks("reason")[-1][0]
    queue.submit()
    assert queue.avoided() == {"2": [], "1_4": ["b"]}
    run(queue, "b")
    for seconds in (300, 600):
        queue.wait(seconds - 10)
        assert list(queue.avoided().values()) == [["b"]]
        queue.wait(10)
        run(queue, "b", 127)
    queue.dispatcher.clear_node_faults("", 1)
    queue.dispatcher.reconcile_requests()
    assert list(queue.avoided().values()) == [[]]


def test_no_node_is_avoided_if_the_job_fails_on_every_node(queue):
    queue.submit(20)
    run(queue, "a")
    for node in "bbbaaa":
        run(queue, node, 1)
    assert queue.avoided() == {"1_7": []}


def test_node_is_not_avoided_if_a_task_succeeds_there_after_failures(queue):
    queue.submit(20)
    for node, code in zip("abbbaaa", (0, 1, 1, 1, 1, 1, 0), strict=True):
        run(queue, node, code)
    assert queue.avoided() == {"1_7": []}


def test_slow_failures_do_not_count_against_a_node(queue):
    queue.submit(20)
    run(queue, "a")
    for _ in range(5):
        queue.hear(queue.start("b"), started=CopyStarted(at=queue.now), ended=CopyEnded(code=1, wall_ms=60_000))
    assert queue.avoided() == {"1_6": []}


def without_directory(queue, seconds):
    """Plays two nodes that lack the directory of every job."""
    for _ in range(seconds):
        for node in "ab":
            if any(node not in avoid for avoid in queue.avoided().values()):
                queue.hear(queue.prepare(node), node, ended=NO_DIRECTORY)
        for task in list(queue.pending_requests()):
            queue.refuse(task)
        queue.wait(1)


def test_job_array_survives_two_minutes_without_its_working_directory(queue):
    queue.submit(4)
    for _ in range(2):
        run(queue)
        without_directory(queue, 120)
        assert "failed" not in queue.states()
        queue.wait(15)
    without_directory(queue, 20)
    assert queue.states() == ["done", "done", "failed", "failed"]


def test_each_queued_job_is_attempted_before_it_fails_for_a_missing_directory(queue):
    for _ in range(3):
        queue.submit()
    queue.now += 600
    without_directory(queue, 120)
    assert queue.states() == ["waiting"] * 3
    without_directory(queue, 20)
    tried = {each.log for each in queue.links.sent if isinstance(each, PrepareCopy)}
    assert (queue.states(), tried) == (["failed"] * 3, {b"1.log", b"2.log", b"3.log"})


def test_missing_directory_of_one_job_does_not_fail_the_next_job(queue):
    queue.submit()
    queue.submit()
    queue.hear(queue.prepare(), ended=NO_DIRECTORY)
    queue.dispatcher.cancel(JobId(job=1))
    queue.dispatcher.reconcile_requests()
    queue.refuse("2")
    assert (queue.states(), queue.avoided()) == (["cancelled", "waiting"], {"2": []})


def test_job_that_repeatedly_fails_to_launch_lets_the_next_job_run_first(queue):
    queue.submit()
    queue.submit()
    for _ in range(5):
        assert list(queue.pending_requests()) == ["1"]
        queue.hear(queue.prepare(), ended=exit_report_for_error(TryAgain("the log does not answer"), skip=True))
        queue.wait(60)
    assert (run(queue), queue.states()) == ("2", ["waiting", "done"])


def test_task_too_large_to_send_fails_without_affecting_other_tasks(queue, spec):
    batch = BatchJob(spec=spec.replace(arguments=[b"echo", b"{}" * 200]), is_array=True)
    queue.store.add_job(batch, [b"x" * 100_000, b"short"], "token", queue.now)
    queue.dispatcher.reconcile_requests()
    queue.dispatcher.handle_grant(first := queue.pending_requests()["1_0"], queue._grant("a"))
    queue.dispatcher.reconcile_requests()
    run(queue)
    assert (queue.states(), first.is_closed) == (["failed", "done"], True)
    assert "cannot be sent to a node" in queue.tasks("reason")[0][0]


def test_corrupt_job_definition_fails_that_job_but_not_the_next_job(queue, spec):
    queue.store.add_job(BatchJob(spec=spec), [0], "token", queue.now)
    queue.store._database.execute("UPDATE definitions SET batch = x'80'")
    queue.submit()
    queue.dispatcher.tick()
    run(queue)
    assert queue.states() == ["failed", "done"]


@pytest.mark.parametrize("damage", ["x'80'", "x'c1'", "x'81a47370656305'"], ids=["empty", "no msgpack", "wrong type"])
def test_queue_restarts_and_lists_tasks_when_a_running_jobs_definition_is_corrupt(queue, damage):
    queue.submit()
    queue.submit(2, retries=1)
    keys = queue.start(), queue.start()
    queue.store._database.execute(f"UPDATE definitions SET batch = {damage} WHERE job = 2")
    queue.restart()
    assert server._initial_ssh_environment(queue.store).directory == b"/work"
    queue.dispatcher.tick()
    queue.end(keys[1], 1)
    queue.end(keys[0], 0)
    page = JobReports(queue.store, queue.dispatcher, queue.now).task_page(queue.store.task_rows(None, 9), is_last=True)
    assert [task["state"] for task in page["tasks"]] == ["done", "failed", "failed"]
    assert "its definition cannot be read" in page["tasks"][2]["reason"]


def test_log_path_longer_than_4095_bytes_is_rejected():
    with pytest.raises(BadArgument, match="the limit is 4095"):
        validated_log_pattern(b"logs/" * 4000)


def test_backoff_after_a_refused_claim_expires_although_the_wall_clock_is_set_back(queue):
    queue.submit()
    queue.refuse("1", verdict="")
    assert queue.pending_requests() == {}
    queue.step = -3600
    queue.wait(2)
    assert list(queue.pending_requests()) == ["1"]


def test_waiting_reason_omits_login_errors_of_nodes_that_the_job_excludes(queue):
    queue.links.down |= {"a": "no login at a", "b": "no login at b"}
    queue.submit()
    queue.pending_requests()["1"].unusable_avoided_nodes = frozenset({"a"})
    assert queue.tasks("reason") == [("waiting; no login at b",)]
    queue.refuse("1")
    assert queue.tasks("reason") == [("no login at b",)]
