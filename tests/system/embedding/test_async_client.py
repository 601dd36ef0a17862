"""`aio.Client` under asyncio and trio: cancelled, overloaded, left open, and with an agent that freezes or restarts."""

import asyncio
import contextlib
import inspect
import signal
import threading
import time
from functools import partial

import psutil
import pytest
import trio
from either_loop import in_both_loops
from shoal.agent import aio
from shoal.agent.errors import AgentClosed, BadArgument, Unreachable

from tests.deadlines import PATIENCE

CLAIM = {"claim_id": "one", "node_id": "0" * 32, "fence": 1}
# The values of required parameters, by name. Any other such parameter takes a word.
VALUES = {
    "addresses": "127.0.0.1:1",
    "call": "status",
    "claim": CLAIM,
    "claims": [CLAIM],
    "copies": 2,
    "expires_s": 60,
    "labels": {"a": 1},
    "time": 60,
    "weight": 1,
}


@pytest.fixture
def agent(agents):
    return agents("one", labels={"cpu_count": 8, "ram_mb": 16384}).start().ready()


@pytest.fixture
def short_endings(monkeypatch):
    """Shortens the 4 s for which a cancelled block waits for a silent agent."""
    for module in ("supervision.hosted", "client.methods.holding", "client.protocol"):
        monkeypatch.setattr(f"shoal.agent.{module}.ENDING_SECONDS", 0.1)


def all_calls(shoal, replica):
    """Returns a call of each public method by name. A new method joins by itself."""
    calls = {}
    for name, method in inspect.getmembers(shoal, inspect.ismethod):
        if not name.startswith("_") and name != "close":
            parameters = inspect.signature(method).parameters.values()
            required = [it.name for it in parameters if it.default is it.empty and it.kind is it.POSITIONAL_OR_KEYWORD]
            calls[name] = partial(method, *(VALUES.get(each, "word") for each in required))
    calls["replica"] = replica.find
    calls["supervise"] = partial(shoal.supervise, "web", count=1, start=lambda **_: None)
    calls["supervise a command"] = partial(shoal.supervise, "web", count=1, command=["true"])
    return calls


async def use(call):
    made = call()
    if inspect.isawaitable(made):
        await made
    elif inspect.isasyncgen(made):
        await anext(made)
    else:
        async with made:
            pass


async def cancel_all_calls(loop, agent, disturb):
    """Returns the outcome of each call by name. Another task cancels it, so that task has run meanwhile."""
    outcomes = {}

    async def attempt(name, call):
        try:
            await use(call)
        except Unreachable:
            outcomes[name] = "unreachable"
        else:
            outcomes[name] = "answered"

    async def cancel(name, call):
        if await loop.cancel(partial(attempt, name, call), after=partial(loop.sleep, 0.2)):
            outcomes[name] = "cancelled"

    async with aio.Client(agent.socket, timeout=4 * PATIENCE) as shoal, shoal.replica() as replica:
        await shoal.version()
        disturb()
        began = time.monotonic()
        await loop.together(*(partial(cancel, *each) for each in all_calls(shoal, replica).items()))
        assert time.monotonic() - began < PATIENCE
    return outcomes


@pytest.mark.usefixtures("short_endings")
@in_both_loops
async def test_each_call_to_a_frozen_agent_can_be_cancelled(loop, agent):
    outcomes = await cancel_all_calls(loop, agent, partial(agent.send, signal.SIGSTOP))
    assert set(outcomes.values()) == {"cancelled"}, outcomes


@in_both_loops
async def test_each_call_to_a_restarting_agent_fails_or_can_be_cancelled(loop, agent):
    outcomes = await cancel_all_calls(loop, agent, agent.kill)
    assert "answered" not in outcomes.values()
    assert {outcomes[name] for name in ("find", "claim", "reserve", "wait", "joined")} == {"cancelled"}


@pytest.mark.usefixtures("short_endings")
@in_both_loops
async def test_reserve_block_can_be_cancelled_while_the_agent_is_frozen_and_releases_later(loop, agent):
    held = []

    async def hold():
        async with shoal.reserve(cpus=1) as claim, shoal.published("web", "one", "handle"):
            agent.send(signal.SIGSTOP)
            held.append(claim)
            await claim.lost.wait()

    async def is_released():
        return not await shoal.claims() and not await shoal.workers("web")

    async with aio.Client(agent.socket) as shoal:
        assert await loop.cancel(hold, after=partial(loop.until, lambda: held))
        agent.send(signal.SIGCONT)
        await loop.until(is_released)


@in_both_loops
async def test_a_reservation_that_is_cancelled_at_any_moment_leaves_no_claim(loop, agent):
    async def hold():
        async with shoal.reserve(cpus=8) as claim:
            await claim.lost.wait()

    async with aio.Client(agent.socket) as shoal:
        moments = [partial(loop.sleep, seconds) for seconds in (0, 0.0003, 0.001, 0.003, 0.01)]
        for moment in (partial(loop.until, shoal.claims), *moments):
            assert await loop.cancel(hold, after=moment)
            assert not await shoal.claims()


@in_both_loops
async def test_reserve_can_be_cancelled_while_it_reads_a_slow_model_file(loop, directory, monkeypatch):
    reading = threading.Event()
    cancelled = threading.Event()

    def figures_of(_path):
        reading.set()
        assert cancelled.wait(PATIENCE)
        raise ValueError("damaged")

    monkeypatch.setattr("shoal.agent.client.models.files.read_local_model_figures", figures_of)
    reserve = partial(use, partial(aio.Client(directory / "none").reserve, model=directory))
    assert await loop.cancel(reserve, after=partial(loop.until, reading.is_set))
    cancelled.set()
    with pytest.raises(BadArgument, match="model: damaged"):
        await reserve()


async def test_under_trio_one_client_holds_500_claims_without_a_thread(agent):
    threads = set(threading.enumerate())

    async def hold():
        async with shoal.reserve(memory="1MiB") as claim:
            await granted.send(claim)
            await trio.sleep_forever()

    granted, grants = trio.open_memory_channel(0)
    async with aio.Client(agent.socket, PATIENCE) as shoal, trio.open_nursery() as nursery:
        for _ in range(500):
            nursery.start_soon(hold)
        claims = [await grants.receive() for _ in range(500)]
        assert len(await shoal.claims()) == 500
        assert not any(claim.lost.is_set() for claim in claims)
        assert set(threading.enumerate()) <= threads
        nursery.cancel_scope.cancel()


async def test_under_trio_a_claim_a_worker_and_a_watch_outlast_a_restart(agent):
    async with (
        aio.Client(agent.socket) as shoal,
        contextlib.aclosing(shoal.watch()) as changes,
        shoal.reserve(cpus=1) as claim,
        shoal.published("web", "one", "handle"),
    ):
        await anext(changes)
        agent.kill()
        agent.start()
        while (await anext(changes)).kind != "resync":
            pass
        await shoal.wait(requirement="runtime(web)", timeout=PATIENCE)
        assert [each.claim_id for each in await shoal.claims()] == [claim.claim_id]
        assert not claim.lost.is_set()


@in_both_loops
async def test_requests_that_overflow_the_socket_arrive_whole_although_some_are_cancelled(loop, agent):
    async def ask():
        with pytest.raises(BadArgument, match="padding"):
            await shoal.call("version", {"padding": "x" * 50_000})

    async def cancel_some_and_thaw():
        assert await loop.cancel(partial(loop.together, *[ask] * 20), after=partial(loop.sleep, 0.1))
        agent.send(signal.SIGCONT)

    async with aio.Client(agent.socket, PATIENCE) as shoal:
        agent.send(signal.SIGSTOP)
        await loop.together(cancel_some_and_thaw, *[ask] * 20)


async def test_closing_the_client_under_trio_fails_pending_calls_and_keeps_the_blocks_exception(agent):
    async def wait():
        with pytest.raises(AgentClosed):
            await shoal.wait(50)

    async def fail():
        with trio.CancelScope() as scope:
            async with shoal:
                await shoal.version()
                scope.cancel()
                raise KeyError

    shoal = aio.Client(agent.socket)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        with pytest.raises(KeyError):
            await fail()


async def test_replica_sees_changes_when_polled_in_a_tight_trio_loop(agent):
    async with aio.Client(agent.socket).replica() as replica:
        assert not await replica.find("fresh")
        agent.call("labels_set", {"labels": {"fresh": True}})
        with trio.fail_after(PATIENCE):
            while not await replica.find("fresh"):
                pass


def test_open_replica_works_in_successive_and_nested_event_loops(agent):
    replica = aio.Client(agent.socket).replica()

    async def ask():
        return (await replica.find())[0].name, (await replica.status())["name"]

    async def in_trio():
        return trio.run(ask)

    async def in_asyncio():
        return asyncio.run(ask())

    descriptors = psutil.Process().num_fds()
    assert trio.run(ask) == ("one", "one")
    assert psutil.Process().num_fds() <= descriptors
    assert asyncio.run(ask()) == trio.run(in_asyncio) == asyncio.run(in_trio()) == ("one", "one")
