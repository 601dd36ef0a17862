"""The tests of this folder run real agents, with the fixtures of the system tests."""

import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

# pytest imports tests by path (import-mode=importlib), so the helper modules need a search path.
sys.path.insert(0, str(Path(__file__).parent))

import scene

from tests.system.conftest import AgentProcess, agents, directory, eventually  # noqa: F401


@pytest.fixture(scope="session")
def agent_of():
    """Returns the agent `gpu-box` of a release, in the cluster of `commands.txt`. Each cluster is started once."""
    asked, made = {}, []

    def agent_of(release):
        def agents(name, **settings):  # noqa: F811
            made.append(AgentProcess(folder, name, settings))
            made[-1].may_fork = True
            return made[-1]

        if release not in asked:
            folder = Path(tempfile.mkdtemp(prefix="shoal-test-"))
            cleanup.callback(shutil.rmtree, folder)
            asked[release] = scene.start_pair(agents, folder, release)[0]
        return asked[release]

    with contextlib.ExitStack() as cleanup:
        yield agent_of
        for agent in made:
            if agent.process is not None:
                agent.kill()
