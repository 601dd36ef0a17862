"""Finds and ends the queues, runners and jobs of a test. They are detached, so only their XDG_STATE_HOME marks them."""

import contextlib
import signal

import psutil

from tests.system.conftest import wait_until


def processes_of(home):
    found = psutil.process_iter(["environ", "cmdline"])
    return [each for each in found if (each.info["environ"] or {}).get("XDG_STATE_HOME") == str(home)]


def kill_all(home):
    """Ends the processes that were started with this home, as a loss of power does.

    Call it before you delete the home: a running queue creates its socket again, and the deletion then fails.
    """

    def none_is_left():
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in processes_of(home):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        return not processes_of(home)

    wait_until(none_is_left, f"the end of the processes of {home}")
