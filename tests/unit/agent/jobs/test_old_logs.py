"""Which files in a runner's folder are deleted, and when."""

import contextlib
import os
import shutil
import time
from pathlib import Path

import pytest
from shoal.agent.jobs.detached import old_logs
from shoal.agent.jobs.detached.copy_file import CopyStatusFile
from shoal.agent.jobs.detached.runner_messages import PrepareCopy, RemoveOldLogs
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.queue.multi_node.store_snapshot import StoreSnapshot, remove_old_logs_in_home

DAY = 86400
ALL_OVER = RemoveOldLogs(first_kept_job=100, kept_tasks=[])
RELEASED = sorted(path.parent for path in Path(__file__).parents[3].glob("compat/*/jobs/jobs.sqlite"))


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "runner").mkdir()
    return tmp_path / "runner"


def left(folder, order, *old_files):
    for name in old_files:
        (folder / name).touch()
        os.utime(folder / name, (0, 0))
    old_logs.remove_old_logs([str(folder)], order)
    return {path.name for path in folder.iterdir()}


def test_log_retention_counts_from_task_end_instead_of_last_output(queue, folder):
    queue.submit(4)
    early, late, _, retried = (queue.start() for _ in range(4))
    queue.end(early, 0)
    queue.end(retried, 1)
    queue.store.retry_tasks(JobId(job=1, task=3))
    attempt = queue.dispatcher.attempts[late.partition(".")[0]]
    queue.store.cancel_tasks([JobId(job=1, task=1)], [], [attempt], queue.now + 45 * DAY)
    running, waiting, not_yet_submitted = "1_2.log", "1_3.log", "2.log"
    kept, of_late = {running, waiting, not_yet_submitted}, {"1_1.0.log", "1_1.1.log"}
    for days, expected in ((29, {"1_0.log", *of_late}), (31, of_late), (74, of_late), (76, set())):
        assert (
            left(folder, queue.store.log_cleanup_request(queue.now + days * DAY), *kept, *expected) == kept | expected
        )


def test_job_with_a_future_end_time_does_not_block_cleanup_of_other_logs(queue, folder):
    for queue.now in (900 * DAY, DAY):
        queue.store.end_waiting_tasks(JobId(job=queue.submit()), "cancelled", "", queue.now)
    assert left(folder, queue.store.log_cleanup_request(40 * DAY), "1.log", "2.log") == {"1.log"}


def test_old_log_stays_unless_it_is_empty_or_a_workers(folder):
    for name in ("1.log", "2.log", "3.log"):
        (folder / name).write_text("accuracy 0.93")
    kept = {"1.log", "3.log", "3.log.worker", "3.log.keep"}
    assert left(folder, ALL_OVER, *kept, "2.log", "2.log.worker", "4.log") == kept


def test_clock_that_is_a_year_ahead_expires_no_log(queue, folder):
    queue.submit()
    queue.end(queue.start(), 0)
    assert left(folder, queue.store.log_cleanup_request(365 * DAY), "1.log", "1.log.worker") >= {"1.log"}


def test_log_cleanup_keeps_unrelated_files_symlinks_and_recent_logs(folder):
    others = {"train.log", "1.log.gz", "2.log", "2.log.keep", "machine", "runner.lock", "a.0.copy", "a.0.script"}
    (folder / "3.log").symlink_to("train.log")
    (folder / "4.log").touch()
    assert left(folder, ALL_OVER, "1.log", "b.0.script", *others) == {"3.log", "4.log", *others}


def test_log_cleanup_keeps_the_log_of_an_abandoned_task_that_still_runs(folder):
    with contextlib.closing(CopyStatusFile(str(folder), PrepareCopy(key="a.0", log=b"1.log", is_local=False))):
        assert "1.log" in left(folder, ALL_OVER, "1.log", "a.0.copy")
    assert left(folder, ALL_OVER) == {"a.0.copy"}


def test_log_cleanup_keeps_the_log_of_a_retry_that_began_after_the_cleanup_request(folder):
    left(folder, ALL_OVER.replace(kept_tasks=["1"]), "1.log")
    with contextlib.closing(CopyStatusFile(str(folder), PrepareCopy(key="a.0", log=b"1.log", is_local=False))) as file:
        os.close(file._logs._open_log(file.status.log))
        assert "1.log" in left(folder, ALL_OVER)


def test_log_cleanup_keeps_logs_while_a_job_status_file_is_unreadable(folder, monkeypatch):
    monkeypatch.setattr(old_logs, "read_copy_status", lambda *_: os.read(-1, 1))
    assert "1.log" in left(folder, ALL_OVER, "1.log", "a.0.copy")


@pytest.mark.parametrize("released", RELEASED, ids=lambda path: path.parent.name)
def test_cleanup_of_a_departed_nodes_old_format_store_deletes_only_expired_task_logs(released, tmp_path, monkeypatch):
    def files_after(days):
        monkeypatch.setattr(time, "time", lambda: last_end + days * DAY)
        remove_old_logs_in_home(str(node.with_name("here")), "own", ALL_OVER)
        return {path: path.read_bytes() for path in node.rglob("*") if path.is_file()}

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    node = shutil.copytree(released, tmp_path / "shoal/jobs/departed")
    store = StoreSnapshot(str(node)).store
    shutil.copytree(node / store.queue_id, node / "of_another_home")
    last_end, unfinished = store.latest_job_end_time(), set(map(str, store.unfinished_job_ids()))
    for log in node.rglob("*.log"):
        log.write_bytes(b"")
    before = {path: path.read_bytes() for path in node.rglob("*") if path.is_file()}
    for path in before:
        os.utime(path, (0, 0))
    over = {path for path in (node / store.queue_id).glob("*.log") if path.stem not in unfinished}
    over -= {mark.with_suffix("") for mark in node.rglob("*.keep")}
    assert over
    assert files_after(29) == before
    assert files_after(31) == {path: data for path, data in before.items() if path not in over}
