"""Which file systems are flushed when a job ends, and what their faults do to its result."""

import errno
import math
import os
import re
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from shoal.agent.jobs.detached import disk_flush
from shoal.agent.jobs.detached.copy_file import CopyStatusFile, read_copy_status
from shoal.agent.jobs.detached.disk_flush import DiskFlush, find_local_disks
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.keeper.process import _KeeperLoop
from shoal.agent.jobs.model.keeper_messages import FAILED, LOST, TIMEOUT, CopyEnded, CopyStarted
from shoal.agent.jobs.model.spec import CopyLaunch, JobTerms
from shoal.agent.jobs.system.mounts import parse_mountinfo

from tests.deadlines import PATIENCE

MOUNTS = rb"""1 0 0:50 / / rw - overlay overlay rw,lowerdir=/a
2 1 8:1 / /my\040data rw,relatime shared:1 - ext4 /dev/sda1 rw
3 1 8:1 /x /again rw - ext4 /dev/sda1 rw
4 1 8:2 / /archive ro - xfs /dev/sda2 rw
5 1 8:3 / /broken rw - ext4 /dev/sda3 ro,errors=remount-ro
6 1 0:51 / /pool rw - zfs tank/pool rw
7 1 0:52 / /home rw - nfs4 server:/home rw
8 1 0:53 / /remote rw - fuse.sshfs server: rw
9 1 0:54 / /tmp rw - tmpfs  rw
10 1 8:4 / /hidden rw - ext4 /dev/sda4 rw
11 10 0:55 / /hidden rw - nfs server:/x rw
12 1 8:5 / /san rw - gfs2 /dev/sda5 rw
13 1 0:56 / /var/lib/docker/merged rw - overlay overlay rw
"""
DONE = CopyEnded(code=0, wall_ms=1)


def test_only_writable_local_disks_are_found():
    disks = find_local_disks(parse_mountinfo(MOUNTS))
    assert list(disks.values()) == [[b"/"], [b"/my data", b"/again"], [b"/pool"]]
    assert os.makedev(8, 1) in disks


def test_mount_point_may_contain_a_carriage_return():
    (disk,) = find_local_disks(parse_mountinfo(b"2 1 8:1 / /data\r rw - ext4 /dev/sda1 rw\n")).values()
    assert disk == [b"/data\r"]


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node whose folders `work` and `data` play two disks. `faults` maps a disk's name to what its flush does."""

    def syncfs(descriptor):
        name = "data" if os.path.samestat(os.fstat(descriptor), (tmp_path / "data").stat()) else "work"
        node.faults.get(name, lambda: None)()
        node.flushed.append(name)

    for name in ("work", "data"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(disk_flush, "_load_syncfs", lambda: syncfs)
    points = [b"/missing", os.fsencode(tmp_path / "data")]
    monkeypatch.setattr(disk_flush, "find_local_disks", lambda _: {-1: points})
    monkeypatch.setattr(disk_flush, "_is_on_local_disk", lambda _: node.is_local)
    monkeypatch.setattr(disk_flush, "OTHER_DISKS_SECONDS", PATIENCE)
    monkeypatch.setattr(disk_flush, "_BASELINE_SECONDS", None)
    launch = CopyLaunch(
        claim={"claim_id": "c", "node": "n", "fence": 1}, socket="none", handover="", directory=b"/work"
    )
    file = CopyStatusFile(str(tmp_path), PrepareCopy(key="a", log=b"a.log", is_local=True, launch=launch))
    file._disk_flush = DiskFlush(str(tmp_path), b"/work", {})
    node = SimpleNamespace(faults={}, flushed=[], file=file, launch=launch, is_local=True, points=points)
    yield node
    file._disk_flush._has_ended.set()
    file.close()


def fail():
    raise OSError(errno.EIO, "I/O error")


def once(fault):
    faults = [fault]
    return lambda: faults and faults.pop()()


def fail_fsync_once(monkeypatch, path):
    fault, fsync = once(fail), os.fsync
    monkeypatch.setattr(os, "fsync", lambda fd: fault() if os.path.samestat(os.fstat(fd), path.stat()) else fsync(fd))


@pytest.mark.parametrize("is_shutdown", [False, True])
def test_no_result_is_stored_before_the_flush_which_delays_no_release_but_at_a_shutdown(
    node, tmp_path, monkeypatch, is_shutdown
):
    seen = []
    node.file.status = node.file.status.replace(started=CopyStarted(at=1.0))
    node.faults["work"] = lambda: seen.append(node.file.status.ended or "no result")
    monkeypatch.setattr(_KeeperLoop, "_release_claim", lambda _: seen.append("released") or {})
    monkeypatch.setattr(_KeeperLoop, "_build_exit_report", lambda _: DONE)
    with (tmp_path / "reports").open("wb") as reports:
        keeper = _KeeperLoop(node.launch, JobTerms(), {}, node.file, reports.fileno())
        if is_shutdown:
            keeper._deadlines.record_shutdown(0, "n is shutting down")
        keeper._release_claim_and_report_exit()
    assert seen == (["no result", "released"] if is_shutdown else ["released", "no result"])
    assert sorted(node.flushed) == ["data", "work"]
    assert read_copy_status(str(tmp_path), "a").ended.code == 0


def test_error_of_the_jobs_own_disk_fails_it(node):
    node.faults["work"] = fail
    end = node.file.flush_output(DONE)
    assert (end.code, end.cause, end.reason) == (1, FAILED, "the disk of /work cannot be flushed: I/O error")


@pytest.mark.parametrize("cause", ["", TIMEOUT, LOST])
def test_job_that_has_failed_keeps_its_own_cause(node, cause):
    node.faults["work"] = fail
    end = node.file.flush_output(DONE.replace(code=7, cause=cause))
    assert (end.code, end.cause, end.disk_warning) == (7, cause, "the disk of /work cannot be flushed: I/O error")


def test_error_of_another_disk_is_only_named(node):
    node.faults["data"] = fail
    end = node.file.flush_output(DONE)
    assert (end.code, end.disk_warning.endswith("cannot be flushed: I/O error")) == (0, True)


def test_slow_disks_of_others_are_named_and_share_one_deadline(node, monkeypatch):
    deadlines, wait = [], disk_flush._BackgroundFlush.wait
    monkeypatch.setattr(disk_flush._BackgroundFlush, "wait", lambda flush, at: deadlines.append(at) or wait(flush, at))
    monkeypatch.setattr(disk_flush, "OTHER_DISKS_SECONDS", 0.01)
    monkeypatch.setattr(disk_flush, "find_local_disks", lambda _: {-1: node.points, -2: node.points})
    node.faults["data"] = (recovered := threading.Event()).wait
    end = node.file.flush_output(DONE)
    recovered.set()
    assert (end.code, end.disk_warning.count("is slow"), len(set(deadlines))) == (0, 2, 1)


@pytest.mark.parametrize("is_local", [True, False], ids=["old error", "neighbour's quota"])
def test_error_that_has_hit_none_of_the_jobs_files_is_only_named(node, tmp_path, is_local):
    node.is_local = is_local
    node.faults["work"] = once(fail) if is_local else fail
    (tmp_path / "work/result").write_text("42")
    end = node.file.flush_output(DONE)
    assert (end.code, end.disk_warning.endswith("another program's: I/O error")) == (0, True)


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("name", ["work/deep/result", "log"])
def test_error_of_a_result_or_log_fails_the_job(node, tmp_path, monkeypatch, is_local, name):
    node.is_local, node.faults["work"] = is_local, once(fail)
    (tmp_path / "work/deep").mkdir()
    with (tmp_path / "log").open("w") as log:
        node.file._disk_flush = DiskFlush(str(tmp_path), b"/work", {b"/log": log.fileno()})
        (tmp_path / name).write_text("42")
        fail_fsync_once(monkeypatch, tmp_path / name)
        assert node.file.flush_output(DONE).reason == "the disk of /work cannot be flushed: I/O error"


@pytest.mark.parametrize("change", [("time.time", lambda: 1e12), ("os.getuid", lambda: -1)], ids=["old", "bob's"])
def test_failed_file_that_is_not_the_jobs_does_not_fail_it(node, tmp_path, monkeypatch, change):
    node.is_local, node.faults["work"] = False, fail
    (tmp_path / "work/other").write_text("42")
    fail_fsync_once(monkeypatch, tmp_path / "work/other")
    with monkeypatch.context() as patch:
        patch.setattr(*change)
        assert DiskFlush(str(tmp_path), b"/work", {}).run().losses == []


def test_failed_file_fails_each_task_that_may_have_written_it_although_it_reports_only_once(
    node, tmp_path, monkeypatch
):
    node.is_local, node.faults["work"] = False, fail
    siblings = [DiskFlush(str(tmp_path), b"/work", {}) for _ in range(2)]
    (tmp_path / "work/result").write_text("42")
    fail_fsync_once(monkeypatch, tmp_path / "work/result")
    assert [len(flush.run().losses) for flush in siblings] == [1, 1]
    assert DiskFlush(str(tmp_path), b"/work", {}).run().losses == []


@pytest.mark.parametrize(
    ("is_local", "is_old", "code"), [(True, True, 0), (True, False, 1), (False, False, 0)], ids=["old", "new", "share"]
)
def test_any_error_of_a_local_disk_fails_a_job_once_the_old_ones_are_collected(
    node, monkeypatch, is_local, is_old, code
):
    monkeypatch.setattr(disk_flush, "_BASELINE_SECONDS", 0)
    node.is_local, node.faults["work"] = is_local, once(fail) if is_old else list
    node.file._disk_flush._collect_old_errors_soon()
    if not is_old:
        node.faults["work"] = once(fail)
    assert node.file.flush_output(DONE).code == code


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_file_counts_as_local_by_its_mount(tmp_path, monkeypatch):
    read = disk_flush.processes.read_proc_file
    with (tmp_path / "file").open("w") as file:
        (mount_id,) = re.findall(rb"mnt_id:\s*(\d+)", read("self", f"fdinfo/{file.fileno()}"))
        for kind, is_local in ((b"btrfs", True), (b"nfs4", False)):
            mounts = b"0 1 8:1 / / rw - ext4 x rw\n%s 1 0:51 / /home rw - %s x rw\n" % (mount_id, kind)
            monkeypatch.setattr(
                disk_flush.processes,
                "read_proc_file",
                lambda pid, name, mounts=mounts: mounts if name == "mountinfo" else read(pid, name),
            )
            assert disk_flush._is_on_local_disk(file.fileno()) == is_local


def test_flush_is_reported_at_once_and_to_a_later_runner(node, tmp_path):
    reports, stored = [], []
    node.file.status = node.file.status.replace(started=CopyStarted(at=1.0))
    node.file.report_changes(reports.append)
    node.faults["work"] = lambda: stored.append(read_copy_status(str(tmp_path), "a").started)
    node.file.announce_flush(DONE)
    node.file.flush_output(DONE)
    assert reports == stored == [CopyStarted(at=1.0, is_flushing=True)]


def test_tasks_share_a_successful_flush_that_began_after_their_end_and_saw_their_errors(tmp_path):
    def flushes(ended_at, opened_at, syncfs=None):
        calls = []
        disk_flush._FlushTurns(str(tmp_path), syncfs or calls.append, ended_at).flush(1, 0, opened_at)
        return bool(calls)

    together = time.monotonic() - 1
    with pytest.raises(OSError, match="I/O error"):
        flushes(together, 5, lambda _: fail())
    assert [flushes(together, opened_at) for opened_at in (5, 6, math.inf, 4)] == [True, False, False, True]
    assert flushes(time.monotonic(), 6)


def test_real_flush_succeeds_without_a_folder_for_its_lock(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert DiskFlush(str(tmp_path / "gone"), b".", {}).run().losses == []
