"""The file of a copy, when its file system goes away and comes back."""

import os
import shutil
import subprocess
import sys

import pytest
from shoal.agent.jobs.detached import logout
from shoal.agent.jobs.detached.copy_file import (
    CopyStatusFile,
    MissingStatusFileFallback,
    read_copy_status,
    remove_status_file_and_script,
)
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.model.keeper_messages import LOST, CopyEnded, CopyStarted
from shoal.agent.jobs.model.spec import CopyLaunch
from shoal.agent.jobs.system import processes


def remounted(folder, keeper):
    """Returns the file of a started copy whose descriptor has lost its lock, and takes no more writes."""
    file = CopyStatusFile(
        str(folder), PrepareCopy(key="a", log=b"a.log", is_local=False, launch=CopyLaunch(claim={"claim_id": "c"}))
    )
    file.record_status(CopyStarted(at=1.0, keeper=keeper))
    with open(os.devnull) as unwritable:  # noqa: PTH123
        os.dup2(unwritable.fileno(), file._descriptor)
    return file


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_job_result_is_still_recorded_after_a_remount_drops_the_status_file_lock(tmp_path):
    file = remounted(tmp_path, processes.process_fingerprint(os.getpid()))
    assert read_copy_status(str(tmp_path), "a").ended is None
    file.record_status(CopyEnded(code=7))
    file.close()
    assert read_copy_status(str(tmp_path), "a").ended.code == 7


def test_job_is_lost_if_its_keeper_pid_was_recorded_in_an_earlier_boot(tmp_path):
    remounted(tmp_path, f"an-earlier-boot {os.getpid()} 1").close()
    assert read_copy_status(str(tmp_path), "a").ended.cause == LOST


def test_status_write_does_not_recreate_a_deleted_status_file(tmp_path):
    (folder := tmp_path / "home").mkdir()
    file = remounted(folder, "")
    shutil.move(folder, tmp_path / "away")
    with pytest.raises(FileNotFoundError):
        file.record_status(CopyEnded(code=7))
    shutil.move(tmp_path / "away", folder)
    remove_status_file_and_script(str(folder), "a")
    file.record_status(CopyEnded(code=7))
    file.sync_to_disk()
    file.close()
    assert list(folder.iterdir()) == []


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("rank", ["", ".0"], ids=["one copy", "one of several"])
def test_job_without_a_status_file_counts_as_running_while_a_process_has_its_claim_id(rank):
    attempt = os.urandom(8).hex()
    never_began = MissingStatusFileFallback(f"{attempt}.0").read_status()
    assert (never_began.started, never_began.ended) == (None, CopyEnded(code=0))
    variables = {"SHOAL_CLAIM": attempt + rank}
    with subprocess.Popen(["/bin/cat"], env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as task:
        os.write(task.stdin.fileno(), b"x")
        task.stdout.read(1)
        copy = MissingStatusFileFallback(f"{attempt}.0")
        assert (copy.read_status().started is not None, copy.read_status().ended) == (True, None)
        copy.kill()
        assert task.wait(30) == -9
    assert copy.read_status().ended.cause == LOST


@pytest.mark.parametrize(
    ("cgroup", "is_expected"),
    [
        (b"0::/user.slice/user-1000.slice/session-c3.scope", True),
        (b"0::/user.slice/user-1000.slice/user@1000.service/tmux-spawn-0d1f-42aa.scope", True),
        (b"0::/user.slice/user-1000.slice/user@1000.service/app.slice/run-r12.scope", False),
        (b"0::/system.slice/cron.service", False),
    ],
)
def test_local_job_expects_sighup_only_inside_a_login_session_cgroup(tmp_path, monkeypatch, cgroup, is_expected):
    monkeypatch.setattr(logout.processes, "read_proc_file", lambda *_: cgroup)
    file = CopyStatusFile(str(tmp_path), PrepareCopy(key="a", log=b"a.log", is_local=True))
    file.close()
    assert file.expects_hangup == is_expected
