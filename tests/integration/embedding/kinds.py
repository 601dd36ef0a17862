"""Every kind of client and agent, and `Caller`, which lets one test use each of them in its documented way."""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import NamedTuple

import trio
from shoal.agent import AgentProcess, AgentThread, Client, aio, open_agent, open_local_agent
from shoal.agent.client.methods.blocking import ClaimCalls, Queries


def methods_of(kind):
    return frozenset(name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_"))


BLOCKS = {"reserve", "reserve_group", "hold", "keep", "actor", "published", "supervise", "replica", "changes"}
ITERATORS = {"watch", "events", "stream"}

OF_CLIENT = methods_of(Client)
OF_AIO = OF_CLIENT - {"labels_set", "labels_unset"}
OF_THREAD = OF_AIO - {"close"} | {"changes", "on_change"}
AWAITED_IN_TRIO = methods_of(ClaimCalls) | {"published", "watch", "supervise", "joined"}
OF_EMBEDDED = methods_of(Queries) | AWAITED_IN_TRIO | {"replica", "changes", "situation"}


class Kind(NamedTuple):
    """`open` takes the agent's settings. `has_service`: an agent with these settings must run already."""

    name: str
    open: Callable
    methods: frozenset
    awaited: frozenset = frozenset()
    has_service: bool = False
    loops: tuple = (asyncio, trio)


KINDS = [
    Kind("Client", lambda config: Client(config.api.socket), OF_CLIENT, has_service=True),
    Kind("Replica", lambda config: Client(config.api.socket).replica(), OF_CLIENT, has_service=True),
    Kind("AgentThread", AgentThread, OF_THREAD),
    Kind("AgentProcess", AgentProcess, OF_CLIENT),
    Kind("aio.Client", lambda config: aio.Client(config.api.socket), OF_AIO, OF_AIO, has_service=True),
    Kind("AsyncReplica", lambda config: aio.Client(config.api.socket).replica(), OF_AIO, OF_AIO, has_service=True),
    Kind("aio.open_agent", aio.open_agent, OF_AIO, OF_AIO),
    Kind("aio.open_local_agent-alone", aio.open_local_agent, OF_AIO, OF_AIO),
    Kind("aio.open_local_agent-service", aio.open_local_agent, OF_AIO, OF_AIO, has_service=True),
    Kind("open_agent", open_agent, OF_EMBEDDED, AWAITED_IN_TRIO, loops=(trio,)),
    Kind("open_local_agent-alone", open_local_agent, OF_EMBEDDED, AWAITED_IN_TRIO, loops=(trio,)),
    Kind(
        "open_local_agent-service",
        open_local_agent,
        OF_CLIENT | OF_EMBEDDED,
        AWAITED_IN_TRIO - {"release", "wait_drained"},
        has_service=True,
        loops=(trio,),
    ),
]


class Caller:
    """Gives any kind the interface of `aio.Client`, and notes in `called` which methods were used.

    Exactly the methods in `kind.awaited` are used asynchronously. An iterator becomes a block, which gives a function
    that returns the next item.
    """

    def __init__(self, kind, loop):
        self.kind = kind
        self.loop = loop
        self.is_async = bool(kind.awaited)
        self.target = None
        self.called = set()

    @contextlib.asynccontextmanager
    async def opened(self, config):
        async with self._block(self.is_async, self.kind.open, config) as self.target:
            yield

    def __getattr__(self, name):
        def method(*args, **keywords):
            self.called.add(name)
            bound = functools.partial(getattr(self.target, name), *args, **keywords)
            is_awaited = name in self.kind.awaited
            if name in BLOCKS:
                return self._block(is_awaited, bound)
            if name in ITERATORS:
                return self._iterator(is_awaited, bound)
            return bound() if is_awaited else self.plainly(bound)

        return method

    async def in_thread(self, function, *args):
        if self.loop is trio:
            return await trio.to_thread.run_sync(function, *args)
        return await asyncio.to_thread(function, *args)

    async def plainly(self, function, *args):
        """Calls a function that is not async. A trio program gives the calls of a blocking kind to a thread."""
        if self.loop is trio and not self.is_async:
            return await self.in_thread(function, *args)
        return function(*args)

    async def waited(self, method, *args):
        """Calls a method that waits, of a value that this kind has returned."""
        if self.is_async:
            return await method(*args)
        return await self.plainly(method, *args)

    @contextlib.asynccontextmanager
    async def _block(self, is_awaited, method, *args):
        manager = await self.plainly(method, *args)
        async with contextlib.AsyncExitStack() as stack:
            if is_awaited:
                value = await stack.enter_async_context(manager)
            else:
                value = await self.plainly(manager.__enter__)
                stack.push_async_exit(functools.partial(self.plainly, manager.__exit__))
            yield value

    @contextlib.asynccontextmanager
    async def _iterator(self, is_awaited, method):
        items = method()
        if is_awaited:
            async with contextlib.aclosing(items):
                yield lambda: anext(items)
        else:
            try:
                yield lambda: self.plainly(next, items)
            finally:
                await self.plainly(items.close)
