"""File systems that cannot flush a directory, under the agent's state and under a user's job files."""

import contextlib
import errno
import os
import stat

import pytest
from shoal.agent.errors import StateUnusable
from shoal.agent.jobs.system.state_dirs import sync_directory
from shoal.agent.node.state.directory import StateDirectory


@pytest.fixture
def fail_flush(monkeypatch):
    def fail_flush(is_affected, code):
        def fsync(descriptor):
            if is_affected(os.fstat(descriptor).st_mode):
                raise OSError(code, os.strerror(code))

        monkeypatch.setattr(os, "fsync", fsync)

    return fail_flush


def test_state_is_stored_where_a_directory_cannot_be_flushed(tmp_path, fail_flush):
    fail_flush(stat.S_ISDIR, errno.EINVAL)
    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        state.save("peers", "new")
        assert state.load("peers") == "new"
        assert not state.try_test_write()


@pytest.mark.parametrize(("is_affected", "code"), [(stat.S_ISDIR, errno.EIO), (stat.S_ISREG, errno.EINVAL)])
def test_save_fails_on_a_directory_fsync_eio_or_a_file_fsync_einval(tmp_path, fail_flush, is_affected, code):
    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        fail_flush(is_affected, code)
        with pytest.raises(StateUnusable, match=os.strerror(code)):
            state.save("peers", "new")


def test_directory_sync_ignores_einval_but_raises_eio(tmp_path, fail_flush):
    fail_flush(stat.S_ISDIR, errno.EINVAL)
    sync_directory(str(tmp_path))
    fail_flush(stat.S_ISDIR, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        sync_directory(str(tmp_path))
