"""Fixtures for the tests on a real NVIDIA card, which `deploy/test --gpu` runs. They change none of its settings.

The first card must be idle. The tests of PyTorch, JAX and CuPy run in the Python that TEST_GPU_PYTHON names, and are
skipped if that lacks the library.
"""

import os
import subprocess
import sys
from pathlib import Path

import pynvml
import pytest
from job_user import JobUser


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.gpu)


@pytest.fixture(scope="session")
def card_uuid():
    try:
        pynvml.nvmlInit()
        return pynvml.nvmlDeviceGetUUID(pynvml.nvmlDeviceGetHandleByIndex(0))
    except pynvml.NVMLError:
        pytest.skip("needs an NVIDIA card")


@pytest.fixture
def user(card_uuid, agents, directory, system_helpers, eventually):
    """Yields a user of an agent that offers only the first card, once that card is free."""
    agent = agents("box", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
    agent.start(CUDA_VISIBLE_DEVICES=card_uuid).ready()
    eventually(lambda: [row["state"] for row in agent.call("gpus")["gpus"]] == ["free"], "an idle card")
    with JobUser(agent, directory, system_helpers[1]()) as user:
        yield user


@pytest.fixture
def card_mb(user):
    return user.agent.call("gpus")["gpus"][0]["memory_mb"]


@pytest.fixture
def program():
    """Returns the command line of a program in `jobs/`. With `library`, skips the test if that is not installed."""

    def program(name, *arguments, library=None):
        python = os.environ.get("TEST_GPU_PYTHON", sys.executable) if library else sys.executable
        probe = f"import importlib.util, sys; sys.exit(not importlib.util.find_spec({library!r}))"
        if library and subprocess.run([python, "-c", probe], check=False).returncode:
            pytest.skip(f"needs {library} in TEST_GPU_PYTHON")
        return [python, str(Path(__file__).with_name("jobs") / f"{name}.py"), *map(str, arguments)]

    return program
