"""The fork that starts a job's command."""

import signal
import subprocess
import sys

from tests.deadlines import PATIENCE

PROGRAM = """
import os, signal
from shoal.agent.jobs.keeper.command import fork_without_handlers

signal.signal(signal.SIGTERM, lambda *_: print("handled"))
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
pid = fork_without_handlers()
if pid == 0:
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
signal.raise_signal(signal.SIGTERM)
"""


def test_a_sigterm_right_after_the_fork_ends_the_child_and_the_parent_keeps_its_handler():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=PATIENCE)
    assert printed.split() == [str(-signal.SIGTERM), "handled"]
