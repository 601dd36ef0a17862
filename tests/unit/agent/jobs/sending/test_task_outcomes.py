"""What a queue makes of a clash, and of results that have not arrived."""

import os

import pytest
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.model.keeper_messages import TIMEOUT, CopyEnded, CopyReady, CopyStarted
from shoal.agent.jobs.model.spec import FileSet
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.protocol.evictions import REQUEUE


@pytest.fixture
def spec(spec):
    return spec.replace(files=FileSet(roots=[b"/work"], manifest=[], send=[b"."], fetch=[b"out"]))


def end(queue, key, **fields):
    ready, started = (
        CopyReady(folder=os.fsencode(f"/copies/{queue.links.last(PrepareCopy).folder_names[0]}")),
        CopyStarted(at=queue.now),
    )
    queue.hear(key, ready=ready, started=started, ended=CopyEnded(wall_ms=5, **fields))


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"code": 3}, "exit code 3"),
        ({"code": 124, "cause": TIMEOUT}, "time limit"),
        (
            {"code": 75, "cause": "lost", "problem": {"kind": "try_again", "msg": "evicted"}, "eviction": REQUEUE},
            "evicted",
        ),
    ],
)
def test_a_clash_overrides_any_retry_and_the_reason_names_both(queue, fields, words):
    queue.submit(retries=5)
    end(queue, queue.start(), has_clash=True, disk_warning="the job changed out/a", **fields)
    ((state, reason),) = queue.tasks("state", "reason")
    assert (state, words in reason, "out/a" in reason) == ("failed", True, True)


def test_later_attempts_warn_of_results_that_never_arrived(queue):
    queue.submit(retries=5)
    end(queue, first := queue.start(), code=1, has_unsaved_results=True)
    end(queue, second := queue.start("b"), code=0)
    warning = f"an earlier attempt's results never arrived from a:/copies/{first}"
    assert queue.tasks("warnings", "folders") == [([warning], [f"b:/copies/{second}"])]


def test_the_attempts_of_a_task_ask_for_one_path_and_single_jobs_for_their_projects(queue):
    def attempt():
        end(queue, queue.start(next(nodes)), code=1)
        return queue.links.last(PrepareCopy).folder_names

    nodes = iter("abcd")
    queue.submit(retries=1)
    (own,) = attempt()
    assert attempt() == [own]
    job = queue.submit()
    shared, other = attempt()
    queue.store.retry_tasks(JobId(job=job))
    queue.dispatcher.reconcile_requests()
    assert (attempt(), own, other) == ([shared, other], f"{shared}-1", f"{shared}-2")


def test_the_retry_of_a_task_that_was_cancelled_on_a_silent_node_warns(queue):
    job = JobId(job=queue.submit())
    key = queue.start()
    queue.links.down["a"] = "no answer"
    queue.dispatcher.cancel(job)
    queue.store.retry_tasks(job)
    queue.dispatcher.reconcile_requests()
    queue.start("b")
    assert queue.tasks("warnings") == [
        ([f"an earlier attempt's results never arrived from a:~/.local/state/shoal/work/{key}"],)
    ]
