import errno
import os
import stat

import pytest
from shoal.capabilities.support.atomic_files import write_atomically


def test_file_gets_its_mode_whatever_the_umask_and_no_planted_link_is_followed(tmp_path):
    (tmp_path / ".key.draft").symlink_to(tmp_path / "stolen")
    umask = os.umask(0o077)
    try:
        write_atomically(tmp_path / "key", b"new", 0o644)
    finally:
        os.umask(umask)
    (file,) = tmp_path.iterdir()
    assert (file.name, file.read_bytes(), stat.S_IMODE(file.stat().st_mode)) == ("key", b"new", 0o644)


@pytest.mark.parametrize("step", ["fchmod", "fsync", "replace"])
def test_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch, step):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "full")

    (tmp_path / "key").write_bytes(b"old")
    monkeypatch.setattr(os, step, fail)
    with pytest.raises(OSError, match="full"):
        write_atomically(tmp_path / "key", b"new", 0o600)
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"key": b"old"}


def test_content_is_flushed_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch):
    flushes = []

    def note_flush(descriptor):
        status = os.fstat(descriptor)
        flushes.append(("directory" if stat.S_ISDIR(status.st_mode) else status.st_size, (tmp_path / "key").exists()))

    monkeypatch.setattr(os, "fsync", note_flush)
    write_atomically(tmp_path / "key", b"new", 0o600)
    assert flushes == [(3, False), ("directory", True)]
