"""Kills an agent, its client or both with SIGKILL at each step of one call, and checks the claims afterwards.

`test_claims.py` runs it: `kill_steps.py CONFIG SOCKET CALL VICTIMS`. It prints each step before the kill.

The steps are before and after the change of the ledger, each line of the write to disk, and before and after the
answer. The agent stops itself there with SIGSTOP, so no kill depends on timing. Its clock is set forward, so nothing
waits for a lease. Agents and clients are forks of this program, because loading their modules takes most of a start.
"""

import contextlib
import gc
import linecache
import multiprocessing
import os
import signal
import sys
import time

import shoal.agent.daemon.process  # noqa: F401 - loaded once for all forks
from shoal.agent import Client, cli
from shoal.agent.api.socket.outbox import Outbox
from shoal.agent.client import client as blocking
from shoal.agent.errors import ShoalError
from shoal.agent.node.claims.ledger import ClaimLedger
from shoal.agent.node.clock import Clock
from shoal.agent.node.state import directory
from shoal.agent.node.state.change_log import ChangeLog

CONFIG, SOCKET, CALL, VICTIMS = sys.argv[1:]
TTL = 1000
FORK = multiprocessing.get_context("fork")
# Shared with the forks: the steps of the call so far, the step to stop at, and the seconds added to the clock.
steps, stop_at, skipped = (FORK.RawValue("i", 0) for _ in range(3))
stopped_at = FORK.RawArray("c", 200)


def step(name):
    if steps.value < stop_at.value and (steps.value or name == "before the ledger"):
        steps.value += 1
        if steps.value == stop_at.value:
            stopped_at.value = name.encode()
            signal.raise_signal(signal.SIGSTOP)


def between_steps(function, name):
    def wrapped(*args):
        step(f"before {name}")
        result = function(*args)
        step(f"after {name}")
        return result

    return wrapped


def line_by_line(write):
    def trace(frame, event, _arg):
        if event == "line":
            step("before " + linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip())
        return trace if frame.f_code is write.__code__ else None

    def wrapped(*args, **how):
        sys.settrace(trace if isinstance(args[1], dict) or args[1] == "claims" else None)
        result = write(*args, **how)
        sys.settrace(None)
        return result

    return wrapped


def run_agent():
    for change in ("grant", "renew", "release"):
        setattr(ClaimLedger, change, between_steps(getattr(ClaimLedger, change), "the ledger"))
    if CALL == "hold":  # as on a slow disk, where each change replaces the file
        directory.StateDirectory.append_change = lambda *_: False
        directory.write_json_atomically = line_by_line(directory.write_json_atomically)
    else:
        ChangeLog._write = line_by_line(ChangeLog._write)
    Outbox.send_or_buffer = between_steps(Outbox.send_or_buffer, "the answer")
    unix = Clock.unix
    Clock.unix = lambda clock: unix(clock) + skipped.value
    sys.argv[1:] = ["run", "--config", CONFIG]
    cli.main()


def run_client():
    """Makes the call. The exit code is 0 if it was answered."""
    # The agent is started again only after this client has ended, so a long wait for it would only cost time.
    blocking.RESTART_SECONDS = 0.1
    arguments = {"renew": {"ttl_s": 2 * TTL}, "release": {}}.get(CALL, {"gpus": [1], "ttl_s": TTL})
    with contextlib.suppress(ShoalError), Client(SOCKET, 60) as client, contextlib.ExitStack() as stack:
        answer = getattr(client, CALL)("mine", **arguments)
        if CALL == "hold":
            stack.enter_context(answer)
        if VICTIMS != "agent":
            signal.pause()
        os._exit(0)
    os._exit(1)


def start(target):
    process = FORK.Process(target=target, daemon=True)
    process.start()
    return process


def call(name, **args):
    with Client(SOCKET, 60) as client:
        return client.call(name, args)


def claim(claim_id, *gpus, ttl_s=TTL):
    """Returns the fence of the claim, or None if it is denied."""
    return call("claim", claim_id=claim_id, gpus=list(gpus), ttl_s=ttl_s)["fence"]


def until(holds, what):
    deadline = time.monotonic() + 45
    while True:
        with contextlib.suppress(ShoalError):
            if holds():
                return
        assert time.monotonic() < deadline, f"waited for {what}"
        time.sleep(0.005)


def start_agent():
    agent = start(run_agent)
    until(lambda: call("find", requirement="gpu_count=2")["nodes"], "the agent")
    return agent


def kill_at(number, agent):
    """Runs the call up to this step, and kills. Returns the running agent, and whether a living client was answered."""
    steps.value, stop_at.value = 0, number
    client = start(run_client)
    assert os.WIFSTOPPED(os.waitpid(agent.pid, os.WUNTRACED)[1])
    print(stopped_at.value.decode(), flush=True)
    for victim in {"agent": [agent], "client": [client], "both": [client, agent]}[VICTIMS]:
        victim.kill()
        victim.join()
    client.join()
    if VICTIMS == "client":
        os.kill(agent.pid, signal.SIGCONT)
        return agent, False
    return start_agent(), client.exitcode == 0


def check_owners(is_answered):
    """Checks that each answer holds until shortly before the end of its lease."""
    if (CALL, VICTIMS) == ("hold", "client"):
        until(lambda: len(call("claims")["claims"]) == 1, "the end of the dead client's claim")
    skipped.value += (2 * TTL if is_answered and CALL == "renew" else TTL) - 300
    assert not claim("thief", 0), "the bystander's GPU was granted twice"
    rival = claim("rival", 1)
    if CALL == "release":
        assert rival or not is_answered, "a released claim came back"
    elif is_answered or CALL == "renew":
        assert not rival, "the client's GPU was granted twice"
    assert bool(claim("mine", 1)) != bool(rival), "the repeated claim or its rival must have the GPU, and not both"


def check_nothing_leaked(earlier_fence):
    skipped.value += 2 * TTL
    assert (claim("all", 0, 1) or 0) > earlier_fence, "a GPU leaked, or a fence was used again"
    call("release", claim_id="all")
    assert call("claims")["claims"] == []


def main():
    gc.freeze()  # or each fork would copy all memory at its first collection
    agent = start_agent()
    while stopped_at.value != b"after the answer":
        fence = claim("bystander", 0, ttl_s=2 * TTL)
        if CALL in ("renew", "release"):
            fence = claim("mine", 1)
        agent, is_answered = kill_at(stop_at.value + 1, agent)
        assert is_answered == (VICTIMS == "agent" and stopped_at.value == b"after the answer")
        check_owners(is_answered)
        check_nothing_leaked(fence)
    agent.kill()


if __name__ == "__main__":
    main()
