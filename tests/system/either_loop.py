"""Runs the same async test under asyncio, trio, and anyio on asyncio, which all cancel tasks differently."""

import asyncio
import functools
import inspect
import time

import anyio
import pytest
import trio

from tests.deadlines import PATIENCE


class Loop:
    """The base class of adapters that give a test the same few operations under asyncio, trio and anyio."""

    async def until(self, holds):
        """Polls `holds`, a plain or async function, until it returns a true value. Fails after a timeout."""
        deadline = time.monotonic() + PATIENCE
        while True:
            result = holds()
            if inspect.isawaitable(result):
                result = await result
            if result:
                return
            assert time.monotonic() < deadline, f"waited in vain for {holds}"
            await self.sleep(0.01)


class Asyncio(Loop):
    sleep = staticmethod(asyncio.sleep)

    def run(self, main):
        return asyncio.run(main())

    async def together(self, *works):
        await asyncio.gather(*(work() for work in works))

    async def cancel(self, work, after):
        """Runs `work()` in a task, and cancels the task when `after()` returns.

        Returns True if the cancellation interrupted the task, and False if the task finished normally.
        """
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
    """Decorates an async test so that it runs three times: under asyncio, under trio, and under anyio on asyncio.

    The test's argument `loop` is an adapter with the methods `sleep`, `until`, `together` and `cancel`.
    """

    @pytest.mark.parametrize("loop", [Asyncio(), Trio(), Anyio()], ids=["asyncio", "trio", "anyio"])
    @functools.wraps(test)
    def run(**arguments):
        arguments["loop"].run(functools.partial(test, **arguments))

    return run
