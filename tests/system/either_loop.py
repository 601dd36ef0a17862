"""Lets one test run under asyncio, trio, and anyio on asyncio, each with its own way to cancel."""

import asyncio
import functools
import inspect
import time

import anyio
import pytest
import trio

from tests.deadlines import PATIENCE


class Loop:
    async def until(self, holds):
        """Waits until a plain or async function returns something true."""
        ends = time.monotonic() + PATIENCE
        while True:
            result = holds()
            if inspect.isawaitable(result):
                result = await result
            if result:
                return
            assert time.monotonic() < ends, f"waited in vain for {holds}"
            await self.sleep(0.01)


class Asyncio(Loop):
    sleep = staticmethod(asyncio.sleep)

    def run(self, main):
        return asyncio.run(main())

    async def together(self, *works):
        await asyncio.gather(*(work() for work in works))

    async def cancel(self, work, after):
        """Runs `work` in a task, and cancels it when `after` returns. Returns True if that ended the work."""
        task = asyncio.ensure_future(work())
        await after()
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            return True
        return False


class Trio(Loop):
    sleep = staticmethod(trio.sleep)
    run = staticmethod(trio.run)

    async def together(self, *works):
        async with trio.open_nursery() as nursery:
            for work in works:
                nursery.start_soon(work)

    async def cancel(self, work, after):
        scope = trio.CancelScope()

        async def run():
            with scope:
                await work()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await after()
            scope.cancel()
        return scope.cancelled_caught


class Anyio(Asyncio):
    async def cancel(self, work, after):
        scope = anyio.CancelScope()

        async def run():
            with scope:
                await work()

        async with anyio.create_task_group() as group:
            group.start_soon(run)
            await after()
            scope.cancel()
        return scope.cancelled_caught


def in_both_loops(test):
    """Runs an async test in each loop, which it gets as the argument `loop`. asyncio runs with and without anyio."""

    @pytest.mark.parametrize("loop", [Asyncio(), Trio(), Anyio()], ids=["asyncio", "trio", "anyio"])
    @functools.wraps(test)
    def run(**arguments):
        arguments["loop"].run(functools.partial(test, **arguments))

    return run
