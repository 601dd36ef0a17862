"""Warm moves, SIGTERM, weights and bad slots of pools on real agents."""

import asyncio
import contextlib
import inspect
import itertools
import queue
import signal
import subprocess
import sys
import threading
import time
from collections import Counter

import pytest
import trio
from shoal import aio, testing
from shoal.agent.errors import DeadlinePassed, Refused
from shoal.agent.pool.plan import slot_of_key
from shoal.agent.protocol.worker_health import CHECK_SECONDS, UNREADY_SECONDS
from shoal.agent.protocol.worker_labels import FAILURE

from tests.system.conftest import PATIENCE


def host(slot):
    slot.ready("address")
    slot.lost.wait()


def loads(pool):
    return Counter(owner and owner.node for owner in pool.owners())


def failures(client):
    return [member.labels[FAILURE] for member in client.workers("pool").supervisors if FAILURE in member.labels]


class WarmHost:
    """A `run` that notes its steps, and whose load on the node b lasts until `loaded` is set."""

    def __init__(self):
        self.loaded, self._steps = threading.Event(), queue.SimpleQueue()

    def __call__(self, slot):
        node = slot.claim.node
        self._steps.put(f"{node} loads")
        while node == "b" and not self.loaded.wait(0.02) and not slot.lost.is_set():
            pass
        try:
            slot.take_over()
        except Refused:
            self._steps.put(f"{node} is refused")
            raise
        self._steps.put(f"{node} reads")
        host(slot)
        time.sleep(0.2)
        self._steps.put(f"{node} saves")

    def next_steps(self, count):
        return [self._steps.get(timeout=PATIENCE) for _ in range(count)]

    def has_no_steps(self):
        return self._steps.empty()


@pytest.fixture
def nodes():
    with testing.cluster(a={}, b={}) as nodes:
        yield nodes


@pytest.fixture
def join(nodes):
    """Gives a function that starts a member on a node, and returns its pool and a function that ends its block."""

    def join(name, **keywords):
        block = stack.enter_context(contextlib.ExitStack())
        return block.enter_context(nodes[name].pool("pool", **{"slots": 1, "run": host, **keywords})), block.close

    with contextlib.ExitStack() as stack:
        yield join


@pytest.mark.parametrize("cause", ["drain", "end of the block"])
def test_a_warm_successor_loads_while_the_old_holder_serves_and_reads_after_it_has_saved(
    nodes, join, eventually, cause
):
    run = WarmHost()
    _, leave = join("a", run=run, warm=True)
    assert run.next_steps(2) == ["a loads", "a reads"]
    pool, _ = join("b", run=run, warm=True)
    mover = threading.Thread(target=nodes["a"].drain if cause == "drain" else leave)
    eventually(lambda: len(nodes["a"].workers("pool").supervisors) == 2, "both members")
    mover.start()
    assert run.next_steps(1) == ["b loads"]
    time.sleep(0.5)
    assert run.has_no_steps()
    assert pool.owner("key", PATIENCE).node == "a"
    run.loaded.set()
    assert run.next_steps(2) == ["a saves", "b reads"]
    mover.join()


def test_a_move_that_is_called_off_raises_refused_and_is_no_failure(nodes, join, eventually):
    run = WarmHost()
    join("a", run=run, warm=True)
    assert run.next_steps(2) == ["a loads", "a reads"]
    pool, _ = join("b", run=run, warm=True)
    nodes["a"].drain()
    assert run.next_steps(1) == ["b loads"]
    nodes["b"].drain()
    assert run.next_steps(1) == ["b is refused"]
    eventually(lambda: len(nodes["b"].workers("pool")) == 1, "the successor's end")
    time.sleep(0.3)
    assert (loads(pool), failures(nodes["b"]), run.has_no_steps()) == ({"a": 1}, [], True)


def test_a_leaving_member_waits_at_most_grace_and_the_successor_goes_on(nodes, join, eventually):
    run = WarmHost()
    _, leave = join("a", run=run, warm=True, grace=2)
    assert run.next_steps(2) == ["a loads", "a reads"]
    join("b", run=run, warm=True)
    eventually(lambda: len(nodes["a"].workers("pool").supervisors) == 2, "both members")
    leave()
    assert sorted(run.next_steps(2)) == ["a saves", "b loads"]
    run.loaded.set()
    assert run.next_steps(1) == ["b reads"]


def test_the_wait_for_the_old_holder_does_not_use_up_start_time(nodes, join, eventually):
    def slow_to_save(slot):
        host(slot)
        time.sleep(3)

    join("a", run=slow_to_save)[0].owner("key", PATIENCE)
    # `ready` calls `take_over`.
    pool, _ = join("b", warm=True, start_time=2)
    nodes["a"].drain()
    eventually(lambda: loads(pool) == {"b": 1}, "the move")
    assert not failures(nodes["b"])


@pytest.mark.parametrize("library", [asyncio, trio])
def test_an_async_run_takes_over(nodes, join, library):
    steps = []

    def old_host(slot):
        host(slot)
        steps.append("saved")

    async def new_host(slot):
        steps.append("loaded")
        await slot.take_over()
        steps.append("read")
        await slot.ready("new")
        await slot.lost.wait()

    async def main():
        async with aio.Client(nodes["b"].socket_path) as b, b.pool("pool", slots=1, run=new_host, warm=True) as pool:
            await b.drain("a")
            while (await pool.owner("key", PATIENCE)).handle != "new":
                await library.sleep(0.02)
            assert loads(pool) == {"b": 1}

    join("a", run=old_host)[0].owner("key", PATIENCE)
    library.run(main() if library is asyncio else main)
    assert steps == ["loaded", "saved", "read"]


@pytest.mark.long
def test_slots_without_a_health_function_stay_until_their_event_loop_is_blocked(nodes, eventually):
    reasons = []

    async def async_host(slot):
        await slot.ready("address")
        await slot.lost.wait()
        reasons.append(slot.lost_reason)

    async def main():
        async with aio.Client(nodes["a"].socket_path) as a, a.pool("pool", slots=2, run=async_host) as pool:
            await pool.owner("key", PATIENCE)
            await asyncio.sleep(UNREADY_SECONDS + 2 * CHECK_SECONDS)
            assert (loads(pool), reasons) == ({"a": 2}, [])
            # This wait blocks the loop.
            eventually(lambda: loads(pool) == {None: 2}, "the loss of both slots")

    asyncio.run(main())
    assert reasons[0] == "it fails its health check"


def test_members_share_by_weight_and_a_bad_slot_spares_the_others(nodes, join, eventually):
    def failing_at_0(slot):
        if slot.index == 0:
            raise ValueError
        host(slot)

    pool, leave = join("a", slots=9, run=failing_at_0, weight=10)
    other, _ = join("b", slots=9, run=failing_at_0, weight=30)
    eventually(lambda: loads(pool) == {None: 1, "a": 2, "b": 6}, "the shares")
    leave()
    eventually(lambda: loads(other) == {None: 1, "b": 8}, "the failover")
    assert other.owners()[0] is None


def test_owner_and_the_command_line_say_that_a_member_hosts_32_slots(nodes, join, eventually, clean_environment):
    def hint():
        key = next(key for key in map(str, itertools.count()) if not pool.owners()[slot_of_key(key, 33)])
        with pytest.raises(DeadlinePassed) as raised:
            pool.owner(key, 0)
        return raised.value.hint or ""

    pool, _ = join("a", slots=33)
    eventually(lambda: loads(pool) == {"a": 32, None: 1}, "32 slots")
    reason = "a has no room: a member hosts at most 32 slots, so 33 need 2"
    eventually(lambda: reason in hint(), "the reason")
    environment = clean_environment(SHOAL_API_SOCKET=nodes["a"].socket_path)
    assert reason in subprocess.check_output(
        [sys.executable, "-m", "shoal.agent", "workers"], env=environment, text=True
    )


def test_a_member_that_was_killed_gets_its_gpus_back_at_once(eventually):
    program = f"""
import shoal, time
{inspect.getsource(host)}
with shoal.Client() as client, client.pool("pool", slots=4, run=host, gpus=1):
    time.sleep(600)
"""
    command, gpus = [sys.executable, "-c", program], {"gpu_nvidia": True, "gpu_count": 4, "gpu_vram_mb": 24000}
    with testing.cluster(command, a=gpus) as nodes, nodes["a"].pool("pool") as pool:
        eventually(lambda: loads(pool) == {"a": 4}, "four slots")
        nodes.programs("a")[0].kill()
        eventually(lambda: loads(pool) == {None: 4}, "their end")
        nodes.run("a", command)
        eventually(lambda: loads(pool) == {"a": 4}, "their return")
        assert not failures(nodes["a"])


# Its slot saves when it reads a line.
SAVING_HOST = """
import asyncio, os, signal, sys, threading, time, trio, shoal
def say(word): print(word, flush=True)
def host(slot):
    slot.ready("address"); say("ready"); slot.lost.wait(); say("lost"); sys.stdin.readline(); say("saved")
async def in_loop(sleep):
    async with shoal.aio.Client() as client, client.pool("pool", slots=1, run=host):
        await sleep(600)
def in_thread(name="pool", run=host, then=lambda: time.sleep(600)):
    with shoal.Client() as client, client.pool(name, slots=1, run=run):
        then()
"""


@pytest.fixture
def start(nodes, clean_environment):
    def start(main):
        environment, pipe = clean_environment(SHOAL_API_SOCKET=nodes["a"].socket_path), subprocess.PIPE
        command = [sys.executable, "-c", SAVING_HOST + main]
        process = stack.enter_context(subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True))
        stack.callback(process.kill)
        assert process.stdout.readline() == "ready\n"
        return process

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    "main",
    [
        "in_thread()",
        "asyncio.run(in_loop(asyncio.sleep))",
        "trio.run(in_loop, trio.sleep)",
        # The main thread's block covers the members of other threads too.
        "in_thread('other', lambda slot: slot.lost.wait(), lambda: (threading.Thread(target=in_thread).start(), time.sleep(600)))",  # noqa: E501
    ],
)
def test_sigterm_lets_the_slots_save_and_then_ends_the_process(start, main):
    member = start(main)
    member.terminate()
    assert member.stdout.readline() == "lost\n"
    assert member.communicate("\n", PATIENCE)[0] == "saved\n"
    assert member.returncode == -signal.SIGTERM


def test_a_second_sigterm_kills_at_once(start):
    member = start("in_thread()")
    member.terminate()
    assert member.stdout.readline() == "lost\n"
    member.terminate()
    assert (member.wait(PATIENCE), member.stdout.read()) == (-signal.SIGTERM, "")


def test_the_programs_own_sigterm_handler_stays(start):
    member = start("signal.signal(signal.SIGTERM, lambda *_: os.write(1, b'handled\\n')); in_thread()")
    for _ in range(2):
        member.terminate()
        assert member.stdout.readline() == "handled\n"


def test_a_forked_child_and_the_code_after_the_block_have_the_default_handler(start):
    member = start("""
def fork():
    sys.stdin.readline()
    if not (child := os.fork()):
        os._exit(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
    say(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
in_thread(then=fork)
say(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
""")
    assert member.communicate("\n\n", PATIENCE)[0].split() == ["1", "lost", "saved", "True"]
