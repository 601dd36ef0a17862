"""What the queue shows and starts while tasks wait for a slow disk."""

import pytest
from shoal.agent.jobs.model.keeper_messages import CopyStarted
from shoal.agent.jobs.queue.dispatch.flushing_tasks import MAX_FLUSHING_TASKS


def report_flush(queue, key):
    queue.hear(key, started=CopyStarted(at=queue.now, is_flushing=True))
    return key


def test_task_that_flushes_says_so(queue):
    queue.submit()
    key = report_flush(queue, queue.start())
    assert queue.tasks("state", "reason") == [("running", "its command has ended; flushing its files to disk")]
    queue.end(key, 0)
    assert queue.tasks("state", "reason") == [("done", None)]


@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_array_with_too_many_flushing_tasks_avoids_their_node(queue, restarts):
    queue.submit(tasks=30)
    keys = [report_flush(queue, queue.start()) for _ in range(MAX_FLUSHING_TASKS)]
    keys.append(queue.start())
    assert queue.avoided() == {"1_17": []}
    if restarts:
        queue.restart()
    for key in keys:
        report_flush(queue, key)
    queue.submit(tasks=2)
    assert queue.avoided() == {"1_17": ["a"], "2_0": []}
    assert "a is left out while 17 tasks wait for its disks" in queue.tasks("reason")[17][0]

    queue.refuse("1_17")
    queue.end(keys[0], 0)
    assert (list(queue.avoided().values()), "failed" in queue.states()) == ([[]], False)
