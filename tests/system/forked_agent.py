"""Starts agents quickly, by forking a server process that has already imported the agent's modules.

Without this, the imports would take most of a test's time.
"""

import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import warnings
from pathlib import Path

from shoal.agent.cli import main

FORKS = multiprocessing.get_context("forkserver")
# Import the agent's modules once, in the fork server. The list includes a module that an agent normally imports lazily,
# at its first `members` call. On a busy machine, that late import would make the agent miss a gossip probe.
FORKS.set_forkserver_preload(["shoal.agent.cli.entry", "shoal.agent.daemon.process", "shoal.agent.api.calls.nodes"])

CLONE_NEWNS = 0x20000


def _enter_network_namespace(namespace):
    """Does what `ip netns exec` does: enters a network namespace, and mounts the /sys that shows its interfaces."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/run/netns", namespace).open() as file:
        if libc.setns(file.fileno(), 0) or libc.unshare(CLONE_NEWNS):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    subprocess.run(["sh", "-ec", "mount --make-rslave /; umount -l /sys; mount -t sysfs none /sys"], check=True)


def _run_cli_in_fork(arguments, log, variables, namespace):
    """Runs the shoal CLI in the forked process, with the environment `variables` and its output appended to `log`."""
    os.environ.clear()
    os.environ.update(variables)
    with log.open("ab") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    if namespace:
        _enter_network_namespace(namespace)
    warnings.simplefilter("error", DeprecationWarning)
    sys.argv = ["shoal", *arguments]
    sys.exit(main())


class ForkedAgent:
    """An agent process that was started by a fork, with the part of the `subprocess.Popen` interface that tests use.

    `arguments` are those of the shoal CLI, `log` is the file for the output, and `variables` is the whole environment.
    `namespace` names a network namespace to enter, or is None.
    """

    def __init__(self, arguments, log, variables, namespace):
        log.touch()
        self._process = FORKS.Process(target=_run_cli_in_fork, args=(arguments, log, variables, namespace))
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
            # The process may already be gone although `returncode` is None, because the fork server reaps a child
            # before it reports the exit code.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)

    def terminate(self):
        self.send_signal(signal.SIGTERM)
