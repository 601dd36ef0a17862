"""Starts an agent as a fork of a process that has loaded its modules. Loading them takes most of a test's time."""

import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path

from shoal.agent.cli import main

FORKS = multiprocessing.get_context("forkserver")
# An agent loads the last module at its first `members`. On a busy machine that takes so long that it misses a probe.
FORKS.set_forkserver_preload(["shoal.agent.cli.entry", "shoal.agent.daemon.process", "shoal.agent.api.calls.nodes"])

CLONE_NEWNS = 0x20000


def _enter(namespace):
    """Does what `ip netns exec` does: enters a network namespace, and mounts the /sys that shows its interfaces."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/run/netns", namespace).open() as file:
        if libc.setns(file.fileno(), 0) or libc.unshare(CLONE_NEWNS):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    subprocess.run(["sh", "-ec", "mount --make-rslave /; umount -l /sys; mount -t sysfs none /sys"], check=True)


def _run(arguments, log, variables, namespace):
    os.environ.clear()
    os.environ.update(variables)
    with log.open("ab") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    if namespace:
        _enter(namespace)
    sys.argv = ["shoal", *arguments]
    sys.exit(main())


class ForkedAgent:
    """Has what the tests use of a `subprocess.Popen`."""

    def __init__(self, arguments, log, variables, namespace):
        log.touch()
        self._process = FORKS.Process(target=_run, args=(arguments, log, variables, namespace))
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
            # The fork server reaps an agent before it reports the exit code.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)

    def terminate(self):
        self.send_signal(signal.SIGTERM)
