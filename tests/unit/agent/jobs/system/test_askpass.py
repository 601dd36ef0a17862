"""The program that answers ssh's prompts in the background leaves no file behind."""

import os
import subprocess
import sys

import pytest
from shoal.agent.jobs.system import ssh


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("has_memfd", [True, False])
def test_askpass_script_exits_with_1_and_leaves_no_temporary_file(has_memfd, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    if not has_memfd:  # as in conda's Python
        monkeypatch.delattr(os, "memfd_create", raising=False)
    path = ssh._askpass_script_path.__wrapped__(os.getpid())
    assert subprocess.run([path, "Enter passphrase"], check=False).returncode == 1
    assert list(tmp_path.iterdir()) == []
