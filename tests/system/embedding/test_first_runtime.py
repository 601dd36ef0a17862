"""The first runtime of the guide, with the guide's own test and settings."""

import contextlib
import json
import socket
import subprocess
import sys

import pages
import pytest

from tests.system.conftest import PATIENCE

RUNTIME, SETTINGS, TEST = pages.left_to(__file__, "docs/guides/own-runtime.md")


@pytest.fixture
def project(directory):
    (directory / "mini.py").write_text(RUNTIME.text)
    (directory / "test_mini.py").write_text(TEST.text)
    return directory


def test_example_test_in_the_runtime_guide_passes(project, clean_environment):
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp", project / "temporary"]
    environment = clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_example_runtime_starts_its_own_agent_and_serves_actors_without_a_system_agent(
    project, agents, clean_environment, eventually
):
    seed = agents("seed").start().ready()
    settings = SETTINGS.text.replace("127.0.0.1:7952", "127.0.0.1:0").replace("127.0.0.1:7951", seed.address)
    (project / "node.toml").write_text(settings)
    environment = clean_environment(SHOAL_API_SOCKET=str(project / "no-service.sock"))
    with contextlib.ExitStack() as stack, seed.client() as shoal:
        runtime = subprocess.Popen([sys.executable, "mini.py", "node.toml"], cwd=project, env=environment)
        stack.callback(stack.enter_context(runtime).kill)
        eventually(lambda: [actor.state for actor in shoal.workers("greeter")] == ["ready"] * 2, "two actors")
        for actor in shoal.workers("greeter"):
            with socket.create_connection(tuple(json.loads(actor.handle)), PATIENCE) as caller:
                assert caller.recv(100) == b"hello from b"
        runtime.kill()
        eventually(lambda: not shoal.workers("greeter"), "the end of the actors")
