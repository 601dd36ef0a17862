"""Kills an agent that forwards claims, its clients or both with SIGKILL at each step, and checks the target afterwards.

`test_claims.py` runs it: `kill_forwarder.py CONFIG SOCKET TARGET_CONFIG TARGET_SOCKET`. It prints the victims before
each kill. `kill_steps.py` does the same to an agent that grants.

A forwarder stores nothing, so its steps are those that the target or the client can see. Each pair of call and step has
its own client and GPU. The agent keeps each call waiting at its step, so one kill hits all steps, whatever the timing.
The target's clock is set forward, so nothing waits for a lease.
"""

import contextlib
import contextvars
import gc
import itertools
import multiprocessing
import signal
import sys
import time

import shoal.agent.daemon.process  # noqa: F401 - loaded once for all forks
import trio
from shoal.agent import Client, cli
from shoal.agent.api import remote
from shoal.agent.errors import ShoalError
from shoal.agent.net import tcp
from shoal.agent.net.connection_pool import ConnectionPool
from shoal.agent.node.clock import Clock

CONFIG, FORWARDER, TARGET_CONFIG, TARGET = sys.argv[1:]
TTL = 1000
UNSENT = ("before-connect", "before-send", "half-sent")
STEPS = (*UNSENT, "before-reply", "after-reply", "before-answer", "after-answer")
# The claim ids. The position of each is the index of its GPU.
CASES = [f"{name}:{at}" for name, at in itertools.product(("claim", "hold", "renew", "release"), STEPS)]
FORK = multiprocessing.get_context("fork")
# Shared with the forks: the calls that have not reached their step yet, and the seconds added to the target's clock.
on_its_way, skipped = FORK.RawArray("b", len(CASES)), FORK.RawValue("i", 0)
current = contextvars.ContextVar("current", default="")


async def step(name):
    case = current.get()
    if case.endswith(f":{name}") and on_its_way[CASES.index(case)]:
        on_its_way[CASES.index(case)] = False
        await trio.sleep_forever()


def between_steps(function, before, after=None):
    async def wrapped(*args, **named):
        await step(before)
        result = await function(*args, **named)
        await step(after)
        return result

    return wrapped


def run_agent(config, *more):
    sys.argv[1:] = ["run", "--config", config, *more]
    cli.main()


def run_forwarder(seed):
    call_node = remote.RemoteCallSender.forward_call

    async def ask(agent, node, name, arguments, caller):
        current.set(arguments.get("claim_id", ""))
        return await between_steps(call_node, None, "before-answer")(agent, node, name, arguments, caller)

    async def send_in_halves(connection, payload):
        frame = tcp._LENGTH.pack(len(payload)) + payload
        await between_steps(connection.send_all, "before-send", "half-sent")(frame[: len(frame) // 2])
        await connection.send_all(frame[len(frame) // 2 :])

    remote.RemoteCallSender.forward_call, tcp._send_frame = ask, send_in_halves
    remote.RESPONSE_TIMEOUT_SECONDS = 60  # a call waits at its step until all others have reached theirs
    take = ConnectionPool.take_idle
    ConnectionPool.take_idle = lambda kept, route: (
        None if current.get().endswith(":before-connect") else take(kept, route)
    )
    tcp._connect = between_steps(tcp._connect, "before-connect")
    tcp._wait_and_read = between_steps(tcp._wait_and_read, "before-reply")
    tcp._receive_frame = between_steps(tcp._receive_frame, None, "after-reply")
    run_agent(CONFIG, "--join", seed)


def run_target():
    unix = Clock.unix
    Clock.unix = lambda clock: unix(clock) + skipped.value
    run_agent(TARGET_CONFIG)


def run_client(case):
    """Makes the call. Stays if it is answered, and ends with the code 0 if it gets an error."""
    name, gpu = case.split(":")[0], CASES.index(case)
    arguments = {"renew": {"ttl_s": 2 * TTL}, "release": {}}.get(name, {"gpus": [gpu], "ttl_s": TTL})
    with contextlib.suppress(ShoalError), Client(FORWARDER, 60) as client, contextlib.ExitStack() as stack:
        answer = getattr(client, name)(case, node="two", **arguments)
        if name == "hold":
            stack.enter_context(answer)
        assert case.endswith("after-answer"), f"{case} missed its step"
        on_its_way[gpu] = False
        signal.pause()


def start(target, *args):
    process = FORK.Process(target=target, args=args, daemon=True)
    process.start()
    return process


def kill(*processes):
    for process in processes:
        process.kill()
    for process in processes:
        process.join()


def call(socket, name, **args):
    with Client(socket, 60) as client:
        return client.call(name, args)


def claim(socket, claim_id, *gpus):
    """Returns the fence of the claim, or None if it is denied."""
    return call(socket, "claim", node="two", claim_id=claim_id, gpus=list(gpus), ttl_s=TTL)["fence"]


def fences():
    return {row["claim_id"]: row["fence"] for row in call(TARGET, "claims")["claims"]}


def until(read, wanted):
    deadline, found = time.monotonic() + 45, None
    while found != wanted:
        assert time.monotonic() < deadline, f"waited for {wanted}, found {found}"
        time.sleep(0.005)
        with contextlib.suppress(ShoalError):
            found = read()


def until_target_is_known(socket):
    until(lambda: len(call(socket, "find", requirement=f"gpu_count>={len(CASES)}")["nodes"]), 1)


def start_forwarder():
    forwarder = start(run_forwarder, call(TARGET, "status")["addr"])
    until_target_is_known(FORWARDER)
    return forwarder


def leases_left(case, victims):
    """Returns for how many TTLs the target must keep the claim after the kill."""
    name, at = case.split(":")
    if at in UNSENT:
        return int(name in ("renew", "release"))
    if victims == "client" and name in ("claim", "hold"):
        return int(case == "claim:after-answer")  # a living forwarder ends all others at once
    return {"renew": 2, "release": 0}.get(name, 1)


def until_leases(victims):
    until(
        lambda: {row["claim_id"]: round(row["expires_s"] / TTL) for row in call(TARGET, "claims")["claims"]},
        {case: left for case in CASES if (left := leases_left(case, victims))},
    )


def run_to_the_steps():
    """Returns the clients when each call is at its step, and the target has done all that was sent."""
    for gpu, case in enumerate(CASES):
        if case.startswith(("renew", "release")):
            assert claim(FORWARDER, case, gpu)
        on_its_way[gpu] = True
    clients = {case: start(run_client, case) for case in CASES}
    until(lambda: [*itertools.compress(CASES, on_its_way)], [])
    until_leases(victims=None)
    return clients


def check_owners():
    """Checks shortly before the end of the leases that a repeated claim or its rival has each GPU, and never both."""
    held = fences()
    skipped.value += TTL - 300
    for gpu, case in enumerate(CASES):
        assert bool(claim(TARGET, f"rival-{gpu}", gpu)) == (case not in held), case
        assert claim(FORWARDER, case, gpu) == held.get(case), case


def check_nothing_leaked():
    highest = max(fences().values())
    skipped.value += 2 * TTL
    assert (claim(FORWARDER, "all", *range(len(CASES))) or 0) > highest, "a GPU leaked, or a fence was used again"
    call(FORWARDER, "release", node="two", claim_id="all")
    assert fences() == {}


def main():
    gc.freeze()  # or each fork would copy all memory at its first collection
    target = start(run_target)
    until_target_is_known(TARGET)
    forwarder = start_forwarder()
    for victims in ("agent", "both", "client"):
        clients = run_to_the_steps()
        print(victims, flush=True)
        if victims != "client":
            kill(forwarder)
        if victims != "agent":
            kill(*clients.values())
        for case, client in clients.items():
            if victims == "agent" and not case.endswith("after-answer"):
                until(lambda client=client: client.exitcode, 0)
        if victims != "client":
            forwarder = start_forwarder()
        until_leases(victims)
        check_owners()
        check_nothing_leaked()
        kill(*clients.values())
    kill(forwarder, target)


if __name__ == "__main__":
    main()
