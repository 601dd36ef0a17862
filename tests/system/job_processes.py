"""Finds and kills the job queues, job runners and jobs that a test has started.

These processes detach from their parents, so they can be recognised only by the XDG_STATE_HOME in their environment.
"""

import contextlib
import signal

import psutil

from tests.system.conftest import wait_until


def processes_of(home):
    """Returns the `psutil.Process` of each process whose XDG_STATE_HOME is the directory `home`."""
    processes = psutil.process_iter(["environ", "cmdline"])
    return [process for process in processes if (process.info["environ"] or {}).get("XDG_STATE_HOME") == str(home)]


def kill_all(home):
    """Kills all processes whose XDG_STATE_HOME is `home` at once, and waits until they are gone.

    Call this before deleting the directory. A running job queue would recreate its socket there, and the deletion would
    fail.
    """

    def kill_and_check_none_left():
        # Freeze all the processes before killing any, so that none can react to another's death.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in processes_of(home):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        return not processes_of(home)

    wait_until(kill_and_check_none_left, f"the end of the processes of {home}")
