"""Starts an agent as a fork of a process that has loaded its modules. Loading them takes most of a test's time."""

import multiprocessing
import os
import signal
import subprocess
import sys

from shoal.agent.cli import main

FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["shoal.agent.cli.entry", "shoal.agent.daemon.process"])


def _run(arguments, log, variables):
    os.environ.clear()
    os.environ.update(variables)
    with log.open("ab") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    sys.argv = ["shoal", *arguments]
    sys.exit(main())


class ForkedAgent:
    """Has what the tests use of a `subprocess.Popen`."""

    def __init__(self, arguments, log, variables):
        log.touch()
        self._process = FORKS.Process(target=_run, args=(arguments, log, variables))
        self._process.start()
        self.pid = self._process.pid

    @property
    def returncode(self):
        return self._process.exitcode

    def poll(self):
        return self.returncode

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired("shoal run", timeout)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)
