import subprocess
import sys

import pytest


@pytest.fixture
def python(directory, clean_environment):
    """Starts a program with pipes, which can import modules of `directory`. Kills it after the test."""
    started = []

    def python(program, *arguments):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        environment = clean_environment(PYTHONPATH=str(directory))
        started.append(subprocess.Popen([sys.executable, "-c", program, *arguments], env=environment, **pipes))
        return started[-1]

    yield python
    for process in started:
        process.kill()
        process.communicate()


@pytest.fixture
def pair(agents):
    """Starts two nodes; the second has two GPUs of 24 GiB."""
    one = agents("one").start().ready()
    gpus = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24576}
    return one, agents("two", gossip={"seeds": [one.address]}, labels=gpus).start().ready()
