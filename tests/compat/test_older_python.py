"""A program on Python 3.11 keeps the client of 0.18.0, the last release that runs there, beside today's agent."""

import os
import shutil
import subprocess
from pathlib import Path

import msgpack
import pytest
import scene
from releases import LAST_FOR_OLDER_PYTHONS, TODAY, unpacked

from tests.system.conftest import PATIENCE, environment

SUBMITTING = """
import sys
from shoal.agent import submit

job = submit(["sh", "-c", "echo $SHOAL_NODE >ran"], node="gpu-box", socket_path=sys.argv[1])
job.wait(float(sys.argv[2]))
"""


@pytest.fixture
def older_python(tmp_path):
    """Runs Python 3.11 with that release, and with msgpack, which works there without its compiled part."""
    # A version manager may put a python3.11 on the PATH that refuses to run.
    candidates = filter(None, (shutil.which("python3.11", path=folder) for folder in os.get_exec_path()))
    working = (each for each in candidates if subprocess.run([each, "-V"], check=False).returncode == 0)
    interpreter = next(working, None) or pytest.skip("needs python3.11")
    (tmp_path / "site").mkdir()
    (tmp_path / "site/msgpack").symlink_to(Path(msgpack.__file__).parent)
    path = f"{unpacked(LAST_FOR_OLDER_PYTHONS)}:{tmp_path / 'site'}"

    def run(*arguments):
        variables = environment(PYTHONPATH=path, XDG_STATE_HOME=str(tmp_path))
        subprocess.run([interpreter, *arguments], env=variables, cwd=tmp_path, timeout=3 * PATIENCE, check=True)

    return run


def test_client_on_python_3_11_finds_reserves_and_submits(older_python, agents, directory, tmp_path):
    agent, _ = scene.start_pair(agents, directory, TODAY)
    older_python(scene.HERE / "light_client.py", agent.socket)
    older_python("-c", SUBMITTING, agent.socket, str(2 * PATIENCE))
    assert (tmp_path / "ran").read_text() == "gpu-box\n"
