"""Kills an agent, its client or both with SIGKILL at each step of one call, and checks the claims afterwards.

The steps are: before and after the agent changes its table of claims (the *ledger*), before each source line that
writes the change to disk, and before and after the agent responds. The agent stops itself with SIGSTOP at the chosen
step, so no kill depends on timing. The agent's clock is set forward, so nothing waits for a lease to expire. Agents and
clients are forks of this program, because imports take most of their start-up time.

`test_claims.py` runs `kill_steps.py CONFIG SOCKET CALL VICTIMS`. CALL is claim, hold, renew or release. VICTIMS is
agent, client or both. The program prints each step before the kill.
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
# The forked processes share these three integers: the number of steps that the call has passed, the number of the step
# at which the agent must stop, and the seconds added to the agent's clock.
steps, stop_at, clock_offset = (FORK.RawValue("i", 0) for _ in range(3))
stopped_at = FORK.RawArray("c", 200)


def step(name):
    """Counts one step of the call under test, and stops the agent with SIGSTOP if this is the step chosen for the kill.

    Counting begins just before the agent changes its table of claims.
    """
    if steps.value < stop_at.value and (steps.value or name == "before the ledger"):
        steps.value += 1
        if steps.value == stop_at.value:
            stopped_at.value = name.encode()
            signal.raise_signal(signal.SIGSTOP)


def between_steps(function, name):
    """Wraps `function` so that the agent can be stopped just before and just after it. `name` labels both points."""

    def wrapped(*args):
        step(f"before {name}")
        result = function(*args)
        step(f"after {name}")
        return result

    return wrapped


def with_step_before_each_line(write):
    """Wraps a function that writes state to disk, so that the agent can be stopped before each of its source lines."""

    def trace(frame, event, _arg):
        if event == "line":
            step("before " + linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip())
        return trace if frame.f_code is write.__code__ else None

    def wrapped(*args, **keywords):
        # Trace only writes of claims. The second argument is then a change log entry, or the file name "claims".
        is_about_claims = isinstance(args[1], dict) or args[1] == "claims"
        sys.settrace(trace if is_about_claims else None)
        result = write(*args, **keywords)
        sys.settrace(None)
        return result

    return wrapped


def run_agent():
    """Runs an agent that is patched to stop at a chosen point of a call, and whose clock can be set forward."""
    for change in ("grant", "renew", "release"):
        setattr(ClaimLedger, change, between_steps(getattr(ClaimLedger, change), "the ledger"))
    # For the call `hold`, disable the append-only change log, so that each change replaces the whole state file, as it
    # does on a slow disk.
    if CALL == "hold":
        directory.StateDirectory.append_change = lambda *_: False
        directory.write_json_atomically = with_step_before_each_line(directory.write_json_atomically)
    else:
        ChangeLog._write_line = with_step_before_each_line(ChangeLog._write_line)
    Outbox.send_or_buffer = between_steps(Outbox.send_or_buffer, "the answer")
    unix = Clock.unix
    Clock.unix = lambda clock: unix(clock) + clock_offset.value
    sys.argv[1:] = ["run", "--config", CONFIG]
    cli.main()


def run_client():
    """Makes the call under test in a client process. The process exits with code 1 if the call fails.

    After a response, the process exits with code 0 if only the agent is to be killed, and otherwise waits to be killed.
    """
    # Shorten the client's wait for the agent to restart. The agent is restarted only after this client has exited, so
    # the wait cannot succeed.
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
    """Claims the GPUs with these indexes. Returns the claim's fencing token, or None if the claim is denied."""
    return call("claim", claim_id=claim_id, gpus=list(gpus), ttl_s=ttl_s)["fence"]


def until(holds, what):
    """Polls `holds()` until it is true, and ignores any `ShoalError`. Fails after 45 s, with `what` in the message."""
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


def kill_at_step(number, agent):
    """Runs the call until the agent stops itself at step `number`, and then kills the agent, the client or both.

    Returns a running agent process (a new one if `agent` was killed), and whether the client survived and got a
    response.
    """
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
    """Checks, shortly before the lease expires, that the kill has not caused any GPU to be granted twice.

    `is_answered` says whether the client got a response. If it did, its grant, renewal or release must still be in
    effect. An uninvolved claim holds GPU 0, and the interrupted call was about the claim "mine" on GPU 1.
    """
    if (CALL, VICTIMS) == ("hold", "client"):
        until(lambda: len(call("claims")["claims"]) == 1, "the end of the dead client's claim")
    # Set the agent's clock forward to 300 s before the lease of the client's claim expires.
    lease_seconds = 2 * TTL if is_answered and CALL == "renew" else TTL
    clock_offset.value += lease_seconds - 300
    assert not claim("thief", 0), "the bystander's GPU was granted twice"
    rival = claim("rival", 1)
    if CALL == "release":
        assert rival or not is_answered, "a released claim came back"
    elif is_answered or CALL == "renew":
        assert not rival, "the client's GPU was granted twice"
    assert bool(claim("mine", 1)) != bool(rival), "the repeated claim or its rival must have the GPU, and not both"


def check_nothing_leaked(earlier_fence):
    """Lets all leases expire, and checks that one claim can then get both GPUs.

    That claim's fencing token must be higher than `earlier_fence`, a token from before the kill.
    """
    clock_offset.value += 2 * TTL
    assert (claim("all", 0, 1) or 0) > earlier_fence, "a GPU leaked, or a fence was used again"
    call("release", claim_id="all")
    assert call("claims")["claims"] == []


def main():
    """Repeats the call with a kill at each successive step, and checks the claims after each kill."""
    # Exempt the existing objects from garbage collection. Otherwise each forked process would copy all memory pages at
    # its first collection.
    gc.freeze()
    agent = start_agent()
    while stopped_at.value != b"after the answer":
        fence = claim("bystander", 0, ttl_s=2 * TTL)
        if CALL in ("renew", "release"):
            fence = claim("mine", 1)
        agent, is_answered = kill_at_step(stop_at.value + 1, agent)
        assert is_answered == (VICTIMS == "agent" and stopped_at.value == b"after the answer")
        check_owners(is_answered)
        check_nothing_leaked(fence)
    agent.kill()


if __name__ == "__main__":
    main()
