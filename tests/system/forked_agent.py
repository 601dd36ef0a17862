"""Starts agents and commands quickly, by forking a server process that has already imported the agent's modules.

Without this, the imports would take most of a test's time.
"""

import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path

from shoal.agent.cli import main

FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["fork_server"])

CLONE_NEWNS = 0x20000
_LIBC = ctypes.CDLL(None, use_errno=True)


def _join_namespace(path):
    with Path(path).open() as file:
        if _LIBC.setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter {path}")


def enter_network_namespace(namespace):
    """Does what `ip netns exec` does: enters a network namespace, and mounts the /sys that shows its interfaces."""
    _join_namespace(f"/run/netns/{namespace}")
    if _LIBC.unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot make a mount namespace")
    subprocess.run(["sh", "-ec", "mount --make-rslave /; umount -l /sys; mount -t sysfs none /sys"], check=True)


def enter_machine_of(pid):
    """Does what `nsenter -t PID --mount --net --uts` does."""
    for kind in ("net", "uts", "mnt"):
        _join_namespace(f"/proc/{pid}/ns/{kind}")


def _run_cli_in_fork(arguments, streams, variables, preparations):
    """Runs the shoal CLI in the forked process. `streams` are the files of its input, its output and its errors."""
    assert "fork_server" in sys.modules, "the fork server has ignored an ImportError"
    os.environ.clear()
    os.environ.update(variables)
    for number, path in enumerate(streams):
        with Path(path).open("ab" if number else "rb") as file:
            os.dup2(file.fileno(), number)
    sys.stdin = os.fdopen(0, closefd=False)  # `multiprocessing` has replaced it
    sys.argv = ["shoal", *arguments]
    for prepare in preparations:
        prepare()
    warnings.simplefilter("error", DeprecationWarning)
    sys.exit(main())


def run_forked(arguments, variables, text="", preparations=(), timeout=120):
    """Runs a command of shoal with the input `text`, and returns its `CompletedProcess`.

    This is for the commands that import the whole agent, such as `init`.
    """
    with tempfile.TemporaryDirectory() as folder:
        given, output, errors = streams = [Path(folder, name) for name in ("input", "output", "errors")]
        given.write_text(text)
        process = ForkedAgent(list(map(str, arguments)), streams, variables, preparations)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
        return subprocess.CompletedProcess(arguments, code, output.read_text(), errors.read_text())


class ForkedAgent:
    """A process of shoal that was started by a fork, with the part of the `subprocess.Popen` interface that tests use.

    `arguments` are those of the shoal CLI, `streams` are the files of its three standard streams, and `variables` is
    the whole environment. The process first calls each of the `preparations`, which must be picklable.
    """

    def __init__(self, arguments, streams, variables, preparations):
        self._process = FORKS.Process(target=_run_cli_in_fork, args=(arguments, streams, variables, preparations))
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
            raise subprocess.TimeoutExpired("shoal", timeout)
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
