"""The fork that starts a job's command, and the polling for its orphans."""

import math
import signal
import subprocess
import sys

import pytest
from shoal.agent.jobs.keeper.command import RunningCommand

from tests.deadlines import PATIENCE

PROGRAM = """
import os, signal
from shoal.agent.jobs.keeper.command import fork_with_default_signal_handlers

signal.signal(signal.SIGTERM, lambda *_: print("handled"))
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
pid = fork_with_default_signal_handlers()
if pid == 0:
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
signal.raise_signal(signal.SIGTERM)
"""


def test_sigterm_right_after_fork_kills_the_child_despite_the_parents_handler():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=PATIENCE)
    assert printed.split() == [str(-signal.SIGTERM), "handled"]


@pytest.mark.parametrize(
    ("platform", "exit_code", "is_polled"), [("darwin", None, False), ("darwin", 0, True), ("linux", 0, False)]
)
def test_orphan_processes_are_polled_only_on_macos_after_the_command_exits(platform, exit_code, is_polled):
    command = RunningCommand.__new__(RunningCommand)
    command.exit_code = exit_code
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        seconds = command.poll_seconds
    assert math.isfinite(seconds) == is_polled
