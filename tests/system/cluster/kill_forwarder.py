"""Tests that GPU claims stay consistent when processes get SIGKILL while a call is passing between two agents.

Clients send calls to a forwarding agent, which passes them to a target agent that has the GPUs. The test kills the
forwarding agent, its clients, or both.

Each test case pauses one call at one step on its way. For example, "renew:half-sent" pauses a `renew` call when half of
its bytes have been sent. Each case has its own client and GPU, and all cases are paused before the kill, so timing does
not matter. The forwarding agent stores nothing, so only steps that the target or the client can tell apart are tested.
The test sets the target's clock forward instead of waiting for leases to expire.

`test_claims.py` runs `kill_forwarder.py CONFIG SOCKET TARGET_CONFIG TARGET_SOCKET`. Before each kill, the program
prints the victims: "agent", "both" or "client". `kill_steps.py` is the same test without forwarding.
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
# Each test case pauses one API call at one point. For example, "renew:half-sent" pauses a `renew` call halfway through
# sending. Case number N claims GPU number N, and uses its own name as the claim id.
CASES = [f"{name}:{at}" for name, at in itertools.product(("claim", "hold", "renew", "release"), STEPS)]
FORK = multiprocessing.get_context("fork")
# This array in shared memory tells the test which API calls have yet to reach their pause. It has one flag for each
# test case, which is cleared at the pause.
is_before_step = FORK.RawArray("b", len(CASES))
# The test adds this many seconds to the GPU node's clock, so that leases expire without a real wait.
clock_offset = FORK.RawValue("i", 0)
current_case = contextvars.ContextVar("current", default="")


async def suspend_at_step(name):
    """Acts as a breakpoint called `name`: pauses the current API call forever if its test case names this point.

    For example, the test case "renew:half-sent" pauses at "half-sent". Each case pauses only once, so a retry runs
    normally.
    """
    case = current_case.get()
    if case.endswith(f":{name}") and is_before_step[CASES.index(case)]:
        is_before_step[CASES.index(case)] = False
        await trio.sleep_forever()


def between_steps(function, before, after=None):
    """Wraps an async function so that the test can suspend a call just before or just after the function runs.

    `before` and `after` are the names of those two points, such as "before-send". None means no suspension there.
    """

    async def wrapped(*args, **named):
        await suspend_at_step(before)
        result = await function(*args, **named)
        await suspend_at_step(after)
        return result

    return wrapped


def run_agent(config, *more):
    sys.argv[1:] = ["run", "--config", config, *more]
    cli.main()


def run_forwarder(seed):
    """Runs an agent that forwards API calls to the agent at the address `seed`, but pauses them partway.

    The test wants to kill this agent in the middle of a call. Each call's claim id says where to pause: for example,
    "renew:half-sent" pauses when half of the request has been sent.
    """
    original_ask = remote.RemoteCallSender.forward_call
    original_take_idle = ConnectionPool.take_idle_connection

    async def ask(agent, node, name, arguments, caller):
        # The test uses each claim's id to name the test case: "renew:half-sent" means "pause this renewal when half of
        # it has been sent". Store the name where the patched socket functions, which do the pausing, can read it.
        current_case.set(arguments.get("claim_id", ""))
        return await between_steps(original_ask, None, "before-answer")(agent, node, name, arguments, caller)

    async def send_in_halves(connection, payload):
        frame = tcp._LENGTH_PREFIX.pack(len(payload)) + payload
        middle = len(frame) // 2
        await between_steps(connection.send_all, "before-send", "half-sent")(frame[:middle])
        await connection.send_all(frame[middle:])

    def take_idle(pool, route):
        # One test case pauses the call just before it opens a connection. Pretend that the connection pool is empty in
        # that case, so that the call really has to connect.
        return None if current_case.get().endswith(":before-connect") else original_take_idle(pool, route)

    # Patch a breakpoint into each stage of a forwarded call: connecting, sending, and receiving the reply.
    remote.RemoteCallSender.forward_call = ask
    tcp._send_frame = send_in_halves
    # Lengthen the timeout of forwarded calls, because the test keeps them paused for a while.
    remote.RESPONSE_TIMEOUT_SECONDS = 60
    ConnectionPool.take_idle_connection = take_idle
    tcp._open_tcp_connection = between_steps(tcp._open_tcp_connection, "before-connect")
    tcp._read_when_readable = between_steps(tcp._read_when_readable, "before-reply")
    tcp._receive_frame = between_steps(tcp._receive_frame, None, "after-reply")
    run_agent(CONFIG, "--join", seed)


def run_target():
    """Runs the agent that has the GPUs, with a clock that the main process can set forward."""
    unix = Clock.unix
    Clock.unix = lambda clock: unix(clock) + clock_offset.value
    run_agent(TARGET_CONFIG)


def run_client(case):
    """Runs the client process of one test case, which makes one API call through the forwarding agent.

    `case` names the call and the point at which it gets paused, such as "renew:half-sent". If the call fails with a
    `ShoalError`, the process exits with code 0.
    """
    name = case.split(":")[0]
    gpu = CASES.index(case)
    arguments = {"renew": {"ttl_s": 2 * TTL}, "release": {}}.get(name, {"gpus": [gpu], "ttl_s": TTL})
    with contextlib.suppress(ShoalError), Client(FORWARDER, 60) as client, contextlib.ExitStack() as stack:
        answer = getattr(client, name)(case, node="two", **arguments)
        if name == "hold":
            stack.enter_context(answer)
        # Only a case that pauses after the response may get this far. Report that it has reached its pause, and sleep
        # until the test kills this process.
        assert case.endswith("after-answer"), f"{case} missed its step"
        is_before_step[gpu] = False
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
    """Claims these GPUs through the agent at `socket`. Returns the fencing token, or None if the claim is denied."""
    return call(socket, "claim", node="two", claim_id=claim_id, gpus=list(gpus), ttl_s=TTL)["fence"]


def fences():
    """Returns the fencing token of each claim on the agent that has the GPUs, by claim id."""
    return {row["claim_id"]: row["fence"] for row in call(TARGET, "claims")["claims"]}


def until(read, wanted):
    """Polls `read()` until it returns `wanted`, and ignores any `ShoalError` meanwhile. Fails after 45 s."""
    deadline, actual = time.monotonic() + 45, None
    while actual != wanted:
        assert time.monotonic() < deadline, f"waited for {wanted}, found {actual}"
        time.sleep(0.005)
        with contextlib.suppress(ShoalError):
            actual = read()


def wait_until_target_is_known(socket):
    """Waits until the agent at `socket` knows the node that has the GPUs."""
    until(lambda: len(call(socket, "find", requirement=f"gpu_count>={len(CASES)}")["nodes"]), 1)


def start_forwarder():
    forwarder = start(run_forwarder, call(TARGET, "status")["addr"])
    wait_until_target_is_known(FORWARDER)
    return forwarder


def expected_lease_in_ttls(case, victims):
    """Predicts the remaining lease of a test case's claim, in units of `TTL`. Returns 0 if the claim must not exist.

    `case` names an API call and the point at which the test paused it, such as "renew:half-sent". `victims` says which
    processes the test then killed: "agent" (the agent that forwards the call), "client" or "both". None means that
    nothing has been killed yet.
    """
    call_name, step_name = case.split(":")
    if step_name in UNSENT:
        # The call never reached the GPU node, so nothing has changed. Only the tests of `renew` and `release` begin
        # with an existing claim.
        return 1 if call_name in ("renew", "release") else 0
    if call_name == "renew":
        # The test renews claims for twice their original lease.
        return 2
    if call_name == "release":
        return 0
    if victims == "client":
        # Here the client was killed while requesting GPUs, and its agent survived. The agent releases GPUs that were
        # granted to a dead client. They stay granted only if the call was `claim` and the client had already received
        # the response.
        return 1 if case == "claim:after-answer" else 0
    return 1


def wait_for_expected_leases(victims):
    """Waits until exactly the expected claims exist, each with the lease that `expected_lease_in_ttls` predicts."""
    until(
        lambda: {row["claim_id"]: round(row["expires_s"] / TTL) for row in call(TARGET, "claims")["claims"]},
        {case: left for case in CASES if (left := expected_lease_in_ttls(case, victims))},
    )


def start_calls_and_wait_for_steps():
    """Starts one client process for each test case, and returns the processes by case name.

    Each client makes an API call that the test pauses partway. Waits until all calls are paused, and until the GPU node
    has executed the calls that reached it.
    """
    for gpu, case in enumerate(CASES):
        if case.startswith(("renew", "release")):
            assert claim(FORWARDER, case, gpu)
        is_before_step[gpu] = True
    clients = {case: start(run_client, case) for case in CASES}
    until(lambda: [*itertools.compress(CASES, is_before_step)], [])
    wait_for_expected_leases(victims=None)
    return clients


def check_owners():
    """Checks that no GPU can be granted twice after API calls were interrupted by a kill.

    Each interrupted call concerned one GPU. For each GPU, a rival now tries to claim it, and then the original client
    retries its own claim:

    - If the original claim exists, the rival must be denied. The retry must return the same fencing token.
    - If it does not exist, the rival must get the GPU. The retry must be denied.
    """
    held = fences()
    # Set the clock to shortly before the leases expire.
    clock_offset.value += TTL - 300
    for gpu, case in enumerate(CASES):
        assert bool(claim(TARGET, f"rival-{gpu}", gpu)) == (case not in held), case
        assert claim(FORWARDER, case, gpu) == held.get(case), case


def check_nothing_leaked():
    """Lets all leases expire, and checks that one claim can then get every GPU, with a higher fencing token."""
    highest = max(fences().values())
    clock_offset.value += 2 * TTL
    assert (claim(FORWARDER, "all", *range(len(CASES))) or 0) > highest, "a GPU leaked, or a fence was used again"
    call(FORWARDER, "release", node="two", claim_id="all")
    assert fences() == {}


def main():
    """Tests that GPU claims stay consistent when processes are killed in the middle of API calls.

    Clients call one agent, which forwards their calls to a second agent that has the GPUs. The first round kills the
    forwarding agent, the second round kills that agent and the clients, and the third round kills only the clients.
    """
    # Exempt the existing objects from garbage collection. Otherwise each forked process would copy all memory pages at
    # its first collection.
    gc.freeze()
    target = start(run_target)
    wait_until_target_is_known(TARGET)
    forwarder = start_forwarder()
    for victims in ("agent", "both", "client"):
        clients = start_calls_and_wait_for_steps()
        print(victims, flush=True)
        kills_forwarder = victims != "client"
        kills_clients = victims != "agent"
        if kills_forwarder:
            kill(forwarder)
        if kills_clients:
            kill(*clients.values())
        else:
            # Only the agent was killed, so the clients that were waiting for a response must get an error. Wait for
            # these clients to exit; code 0 means that they got the expected error.
            for case, client in clients.items():
                if not case.endswith("after-answer"):
                    until(lambda client=client: client.exitcode, 0)
        if kills_forwarder:
            forwarder = start_forwarder()
        # Check that exactly the right claims have survived, and that no GPU is granted twice or leaked.
        wait_for_expected_leases(victims)
        check_owners()
        check_nothing_leaked()
        kill(*clients.values())
    kill(forwarder, target)


if __name__ == "__main__":
    main()
