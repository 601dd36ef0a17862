"""A fixture that starts programs, such as a proxy, a server or a client, on the same virtual host as an agent."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.fixture
def start(directory, clean_environment):
    """Yields a function that starts a command on an agent's host, and returns the process.

    The command uses that agent's API socket, and keywords become its environment variables. `process.said()` returns
    the output so far. After the test, the fixture kills each command's process group, and prints the end of its output.
    """
    started = []

    def start(agent, *line, **variables):
        log = directory / f"{len(started)}.out"
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = clean_environment(SHOAL_API_SOCKET=str(agent.socket), PATH=path, no_proxy="*", **variables)
        with log.open("ab") as out:
            streams = {"stdin": subprocess.PIPE, "stdout": out, "stderr": out}
            process = subprocess.Popen(
                [*agent.within, *line], cwd=directory, env=environment, process_group=0, **streams
            )
        process.said = log.read_text
        started.append(process)
        return process

    yield start
    for process in started:
        with process, contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        print(f"--- {process.args}\n{process.said()[-2000:]}")
