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
from shoal.capabilities.support.atomic_files import write_atomically

CONFIG, SOCKET, CALL, VICTIMS = sys.argv[1:]
TTL = 1000
FORK = multiprocessing.get_context("fork")
# The test puts breakpoints into the agent's handling of an API call. This counter in shared memory says how many of
# them the current call has passed.
steps = FORK.RawValue("i", 0)
# This integer in shared memory tells the agent where to freeze, so that the test can kill it at an exact point. For
# example, 3 means the third breakpoint in the handling of the API call.
stop_at = FORK.RawValue("i", 0)
# The test adds this many seconds to the agent's clock, so that leases expire without a real wait.
clock_offset = FORK.RawValue("i", 0)
stopped_at = FORK.RawArray("c", 200)


def step(name):
    """Acts as a breakpoint in the agent's code, at which the test may kill a process. `name` describes it.

    The test chooses a breakpoint by number, and the agent freezes itself there with SIGSTOP. Counting starts just
    before the agent changes its table of claims.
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
        return trace if frame.f_code in (write.__code__, write_atomically.__code__) else None

    def wrapped(*args, **keywords):
        # The wrapped function also saves other state, so trace it only when it saves claims. Its second argument is
        # then either a dict (one change to the claims) or the file name "claims".
        is_about_claims = isinstance(args[1], dict) or args[1] == "claims"
        sys.settrace(trace if is_about_claims else None)
        result = write(*args, **keywords)
        sys.settrace(None)
        return result

    return wrapped


def run_agent():
    """Runs an agent with breakpoints patched in, so that the test can kill it at an exact point of an API call.

    The breakpoints surround the change to the table of claims, the write to disk, and the response. The test can also
    set this agent's clock forward.
    """
    for change in ("grant", "renew", "release"):
        setattr(ClaimLedger, change, between_steps(getattr(ClaimLedger, change), "the ledger"))
    # The agent saves claims by appending to a log, or, on a slow disk, by rewriting the whole state file. Cover both
    # methods: force the rewrite when testing `hold`, and use the log for the other calls.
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
    """Makes the API call under test, in a client process.

    The process exits with code 1 if the call fails. After a successful call, it waits to be killed. If this run kills
    only the agent, it exits with code 0 instead of waiting.
    """
    # A client normally waits for a crashed agent to come back. This test restarts the agent only after the client has
    # exited, so keep that wait short.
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
    """Starts the API call under test, and kills the agent, the client or both at the breakpoint `number`.

    Returns a running agent process (a new one if `agent` was killed), and whether the client survived and got a
    response.
    """
    steps.value, stop_at.value = 0, number
    client = start(run_client)
    # Wait until the agent has frozen itself at the breakpoint.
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
    """Checks that no GPU can be granted twice after an API call was interrupted by a kill.

    The interrupted call concerned GPU 1. `is_answered` says whether the client got a response; if so, the call's effect
    must have survived the kill. GPU 0 belongs to a bystander, whose claim must be intact.
    """
    # A claim made with `hold` ends with its client's connection, so wait until only the bystander's claim is left.
    if (CALL, VICTIMS) == ("hold", "client"):
        until(lambda: len(call("claims")["claims"]) == 1, "the end of the dead client's claim")
    # Set the agent's clock forward to 300 s before the lease of the client's claim expires.
    lease_seconds = 2 * TTL if is_answered and CALL == "renew" else TTL
    clock_offset.value += lease_seconds - 300
    assert not claim("thief", 0), "the bystander's GPU was granted twice"
    # Let a rival try to claim GPU 1, and then retry the client's own claim ("mine").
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
    """Makes the same API call many times, and kills a process one step later in the call each time.

    After each kill, checks that no GPU has been granted twice or leaked.
    """
    # Exempt the existing objects from garbage collection. Otherwise each forked process would copy all memory pages at
    # its first collection.
    gc.freeze()
    agent = start_agent()
    while stopped_at.value != b"after the answer":
        # Give GPU 0 to a bystander. `renew` and `release` also need an existing claim to act on.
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
