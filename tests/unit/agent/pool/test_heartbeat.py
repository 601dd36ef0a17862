"""A slow agent does not make the slots of a member seem silent."""

import contextlib
import threading
import time
from types import SimpleNamespace

from shoal.agent.pool import heartbeat


def test_the_reports_to_a_slow_agent_do_not_wait_for_each_other(monkeypatch):
    def call(_name, arguments):
        if not reported:
            reported.append(arguments["instance"])
            time.sleep(0.02)
            return
        # This passes only if all other reports are under way together.
        together.wait(60)
        reported.append(arguments["instance"])
        stopped.set()

    monkeypatch.setattr(heartbeat, "CHECK_SECONDS", 0.001)
    monkeypatch.setattr(heartbeat, "_SERIAL_SECONDS", 0.01)
    reported, together, stopped = [], threading.Barrier(3), threading.Event()
    beat = heartbeat.Heartbeat(SimpleNamespace(call=call), "pool", None)
    with contextlib.ExitStack() as stack:
        for instance in "abcd":
            stack.enter_context(beat.covering(instance))
        beat.run(stopped)
    assert sorted(reported) == list("abcd")
