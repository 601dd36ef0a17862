"""The async form of `supervise`, in trio and in asyncio, around a supervisor that the test plays."""

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from shoal.agent.errors import AgentClosed, BadArgument, DeadlinePassed, UsageError
from shoal.agent.supervision import hosted

OF_HOST, OF_THREAD = contextvars.ContextVar("of_host"), contextvars.ContextVar("of_thread")
PATIENCE = 10


@pytest.fixture
def played(monkeypatch):
    """`awaiting` runs an async start, as the supervisor's threads do. `steps`: what has happened to the supervisor."""
    played = SimpleNamespace(steps=[], may_begin=threading.Event(), wait=Mock(), error=None)
    played.may_begin.set()

    @contextlib.contextmanager
    def supervise_with_client(shoal, *, awaiting, **arguments):
        played.shoal, played.awaiting, played.arguments = shoal, awaiting, arguments
        played.may_begin.wait(PATIENCE)
        if played.error:
            raise played.error
        played.steps.append("begun")
        try:
            yield played
        finally:
            played.steps.append("ended")

    monkeypatch.setattr(hosted, "supervise_with_client", supervise_with_client)
    monkeypatch.setattr(hosted, "Client", lambda path: contextlib.nullcontext(f"client of {path}"))
    return played


def in_both(scene):
    @pytest.mark.parametrize("library", [trio, asyncio])
    def test(library, played):
        async def main():
            with trio.fail_after(PATIENCE) if library is trio else contextlib.nullcontext():
                await scene(library, played, hosted.SupervisorContextManager(None, "a.sock", name="web"))

        trio.run(main) if library is trio else asyncio.run(asyncio.wait_for(main(), PATIENCE))

    return test


def start(played, awaitable):
    outcome = Future()

    def run():
        OF_THREAD.set("tie")
        try:
            outcome.set_result(played.awaiting(awaitable))
        except BaseException as error:  # noqa: BLE001 - the test looks at it
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


async def until(library, holds):
    while not holds():
        await library.sleep(0.001)


@in_both
async def test_async_start_function_runs_in_the_host_loop_with_host_and_thread_contextvars(library, played, block):
    async def succeeds():
        await library.sleep(0)
        return OF_HOST.get(), OF_THREAD.get()

    async def exits():
        raise SystemExit(3)

    OF_HOST.set("mine")
    async with block:
        good, bad = start(played, succeeds()), start(played, exits())
        await until(library, lambda: good.done() and bad.done())
    assert (good.result(), bad.exception().code) == (("mine", "tie"), 3)
    assert (played.shoal, played.arguments) == ("client of a.sock", {"name": "web", "queue_socket": "a.sock"})


@in_both
async def test_leaving_async_with_stops_the_supervisor_before_cancelling_worker_launches(library, played, block):
    async def serves():
        played.steps.append("serves")
        try:
            await library.sleep(100)
        finally:
            played.steps.append("cancelled")

    async with block:
        running = start(played, serves())
        await until(library, lambda: "serves" in played.steps)
    assert played.steps == ["begun", "serves", "ended", "cancelled"]
    late = start(played, never := serves())
    await until(library, lambda: late.done() and running.done())
    for outcome in (running, late):
        with pytest.raises(AgentClosed, match="the block of supervise has ended"):
            outcome.result()
    assert (len(played.steps), never.cr_frame) == (4, None)


@in_both
async def test_supervisor_is_stopped_when_the_host_task_is_cancelled_during_startup(library, played, block):
    played.may_begin.clear()
    threading.Timer(0.05, played.may_begin.set).start()
    with contextlib.suppress(TimeoutError), trio.move_on_after(0) if library is trio else contextlib.nullcontext():
        async with contextlib.nullcontext() if library is trio else asyncio.timeout(0), block:
            await library.sleep(100)
    assert played.steps == ["begun", "ended"]


@in_both
async def test_async_wait_without_a_timeout_polls_until_workers_are_ready(library, played, block):
    played.wait.side_effect = [DeadlinePassed("no"), DeadlinePassed("no"), ("worker",)]
    async with block as supervisor:
        with pytest.raises(DeadlinePassed):
            await supervisor.wait(0)
        assert await supervisor.wait() == ("worker",)
    assert [call.args for call in played.wait.call_args_list] == [(0,), (5,), (5,)]


@in_both
async def test_supervisor_startup_error_is_raised_from_async_with(library, played, block):
    played.error = BadArgument("wrong", path="count")
    with pytest.raises(BadArgument):
        async with block:
            pass


def test_synchronous_with_block_raises_inside_the_agents_event_loop(played):
    agent = Mock(is_in_loop=Mock(side_effect=[False, True]))
    with (block := hosted.SupervisorContextManager(agent, "")) as supervisor:
        assert (supervisor, played.shoal, played.awaiting) == (played, agent, None)
    with pytest.raises(UsageError, match="would block the agent's event loop") as refused, block:
        pass
    assert (refused.value.hint, played.steps) == ("use async with", ["begun", "ended"])
