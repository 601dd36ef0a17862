"""The agent starts on a full or read-only disk, and repeats the failed writes later."""

import contextlib
import subprocess

import pytest
from shoal.agent.errors import StateInUse, StateUnusable
from shoal.agent.node.identity import create_identity_for_new_run
from shoal.agent.node.state.directory import StateDirectory

pytestmark = pytest.mark.root

NOW_MS = 1_800_000_000_000
SPACE = "64k"


@pytest.fixture
def disk(tmp_path):
    """Mounts a small file system. Only root can do that."""
    where = tmp_path / "disk"
    where.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={SPACE},mode=0700", "shoal", where], capture_output=True, check=False
    )
    if made.returncode != 0:
        pytest.skip("a file system can only be mounted by root")
    yield where
    subprocess.run(["umount", "--lazy", where], check=True)


def fill(disk):
    with (disk / "filler").open("wb", buffering=0) as out, contextlib.suppress(OSError):
        while True:
            out.write(bytes(4096))


def remount(disk, mode):
    subprocess.run(["mount", "-o", f"remount,{mode}", disk], check=True)


def test_agent_keeps_its_node_id_when_it_starts_on_a_full_disk(disk):
    state = StateDirectory(disk / "state")
    first = create_identity_for_new_run(state, NOW_MS)
    state.close()
    fill(disk)
    state = StateDirectory(disk / "state")
    second = create_identity_for_new_run(state, NOW_MS + 1)
    assert (second.node_id, second.generation) == (first.node_id, NOW_MS + 1)
    assert "No space left" in state.write_error
    assert [event for event, _ in state.warnings] == ["state.not_stored"]
    state.retry_queued_writes()
    assert state.write_error
    (disk / "filler").unlink()
    state.retry_queued_writes()
    assert state.write_error == ""
    state.close()
    third = create_identity_for_new_run(StateDirectory(disk / "state"), 0)
    assert (third.node_id, third.generation) == (first.node_id, NOW_MS + 2)


def test_agent_keeps_its_node_id_when_it_starts_on_a_read_only_disk(disk):
    first = create_identity_for_new_run(state := StateDirectory(disk / "state"), NOW_MS)
    state.close()
    remount(disk, "ro")
    state = StateDirectory(disk / "state")
    assert create_identity_for_new_run(state, NOW_MS + 1).node_id == first.node_id
    assert "Read-only" in state.write_error
    with pytest.raises(StateInUse):
        StateDirectory(disk / "state")
    remount(disk, "rw")
    state.retry_queued_writes()
    assert state.write_error == ""


def test_state_directory_is_created_once_the_disk_becomes_writable(disk):
    remount(disk, "ro")
    state = StateDirectory(disk / "state")
    identity = create_identity_for_new_run(state, NOW_MS)
    assert state.write_error
    remount(disk, "rw")
    state.retry_queued_writes()
    assert state.write_error == ""
    with pytest.raises(StateInUse):
        StateDirectory(disk / "state")
    state.close()
    assert create_identity_for_new_run(StateDirectory(disk / "state"), 0).node_id == identity.node_id


def test_write_on_a_full_disk_leaves_no_partial_file(disk):
    state = StateDirectory(disk / "state")
    fill(disk)
    with pytest.raises(StateUnusable, match="No space left"):
        state.save("labels", {"a": "b" * 10_000})
    assert "labels" in state.write_error
    assert [file.name for file in (disk / "state").iterdir()] == ["lock"]
    (disk / "filler").unlink()
    state.retry_queued_writes()
    assert state.write_error == ""
    assert [file.name for file in (disk / "state").iterdir()] == ["lock"]


def test_state_disk_that_is_mounted_late_keeps_its_original_node_id(disk):
    """Files that were written below the mount point are valid only for this start. The disk has the real identity."""
    first = create_identity_for_new_run(state := StateDirectory(disk / "state"), NOW_MS)
    state.close()
    (disk / "state").rename(disk / "unmounted")
    fill(disk)
    state = StateDirectory(disk / "state")
    other = create_identity_for_new_run(state, NOW_MS + 1)
    assert other.node_id != first.node_id
    assert state.write_error
    if (disk / "state").exists():
        (disk / "state").rename(disk / "empty")
    (disk / "unmounted").rename(disk / "state")
    (disk / "filler").unlink()
    state.retry_queued_writes()
    assert "state.mounted_late" in [event for event, _ in state.warnings]
    state.close()
    assert create_identity_for_new_run(StateDirectory(disk / "state"), 0).node_id == first.node_id
