"""Defines `TrioClient`, a socket client that can stand in for an embedded agent in a trio program.

`open_local_agent` yields this client when an agent already runs on the machine. The calling code may be written for an
`EmbeddedAgent`, whose methods are async, or for a blocking `Client`. Both styles must work.

Context managers and iterators can tell which style the caller uses. Under `async with` and `async for`, they never
block the event loop. A plain call such as `claim` cannot know whether its result will be awaited. So the call blocks,
and returns a value that can also be awaited.

The results of `release` and `wait_drained` cannot be awaited. Existing programs expect a bool and None from them, and
those types cannot be subclassed.
"""

# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false, reportPrivateUsage=false

from __future__ import annotations

import contextlib
import functools
import math
import operator
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

import trio

from ..client.client import Client
from ..client.connection import ClientStream
from ..client.methods.async_socket_calls import AsyncSocketCalls
from ..client.methods.holding import RETRY_SECONDS
from ..client.protocol import ENDING_SECONDS
from ..client.values import Change
from .blocks import PublishedServiceContextManager, SyncOrAsyncContextManager
from .streams import CancellableSystemTask, is_in_trio

if TYPE_CHECKING:
    from ..client.claim import AsyncClaim, Claim
    from ..client.hints import ClaimKeywords, PublishKeywords, ReserveKeywords, Strategy
    from ..client.methods.async_actor import AsyncPublishedActor
    from ..client.methods.blocking import PublishedActor
    from ..client.requests import AnyNode, LabelSelection
    from ..client.values import Label

_Arguments = ParamSpec("_Arguments")
_Value = TypeVar("_Value")


async def _run_in_thread(work: Callable[..., _Value], *args: Any, abandon: bool = True) -> _Value:
    """Calls `work` in a thread, and returns its result.

    trio's default limit of 40 threads does not apply. Holding a claim occupies one thread, so a program with many
    claims would otherwise run out of threads.
    """
    return await trio.to_thread.run_sync(work, *args, abandon_on_cancel=abandon, limiter=trio.CapacityLimiter(math.inf))


class _BlockingToAsyncStreamAdapter:
    """An async wrapper of a blocking client's stream. It reads the stream in threads."""

    def __init__(self, stream: ClientStream) -> None:
        self._stream = stream
        # This lock lets only one thread use the stream at a time. Cancelling `receive` does not stop its thread, which
        # may still be reading when the next call begins.
        self._reading = threading.Lock()

    async def receive(self, timeout: float | None) -> dict[str, Any] | None:
        return await _run_in_thread(self._call_with_read_lock, self._stream.receive, timeout)

    def cancel(self) -> None:
        self._stream.cancel()

    async def close(self) -> None:
        self.cancel()
        with trio.move_on_after(ENDING_SECONDS, shield=True):
            await _run_in_thread(self._call_with_read_lock, self._stream.close)

    def _call_with_read_lock(self, work: Callable[..., _Value], *args: Any) -> _Value:
        with self._reading:
            return work(*args)


class _BlockingToAsyncClientAdapter(AsyncSocketCalls):
    """Provides the async client methods under trio, by running a blocking client's calls in threads."""

    _has_connected = True

    def __init__(self, client: Client) -> None:
        self._client, self.timeout = client, client.timeout

    async def call(
        self, call: str, args: Mapping[str, Any] | None = None, timeout: float | None = None
    ) -> dict[str, Any]:
        return await _run_in_thread(self._client.call, call, args, timeout)

    _run_command = call

    async def _open_stream(self, call: str, args: Mapping[str, Any], timeout: float) -> _BlockingToAsyncStreamAdapter:
        return _BlockingToAsyncStreamAdapter(
            await _run_in_thread(self._client._open_stream, call, args, timeout, abandon=False)  # noqa: SLF001
        )

    async def _sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def _new_event(self) -> trio.Event:
        return trio.Event()

    def _start_background(self, work: Callable[[], Awaitable[None]]) -> CancellableSystemTask:
        return CancellableSystemTask(work)


class SyncOrAsyncChangeIterator(Iterator[Change], AsyncIterator[Change]):
    """An iterator over cluster changes that supports both `for` and `async for`."""

    def __init__(self, blocking: Any, awaited: Any) -> None:
        self._blocking, self._awaited = blocking, awaited

    def __next__(self) -> Change:
        return next(self._blocking)

    async def __anext__(self) -> Change:
        return await anext(self._awaited)

    def close(self) -> None:
        self._blocking.close()

    async def aclose(self) -> None:
        await self._awaited.aclose()


class SocketChangeQueue:
    """A queue of cluster changes, read from an agent's socket. It has the same methods as an embedded agent's queue.

    A background task reads from the socket, so that no change is lost when the caller cancels a wait.
    """

    def __init__(self, client: Client, **selection: Any) -> None:
        self._client, self._selection = client, selection
        self._sender, self._changes = trio.open_memory_channel[Change | Exception](1)
        self._reader: CancellableSystemTask

    def __enter__(self) -> Self:
        token = next(self._client.watch(labels=False)).token
        self._reader = CancellableSystemTask(functools.partial(self._forward_changes_to_queue, token))
        return self

    def __exit__(self, *_exception: object) -> None:
        self._reader.scope.cancel()

    async def _forward_changes_to_queue(self, token: str) -> None:
        """Watches the cluster from the resume token onwards, and puts each change into the queue.

        If the watch fails, puts the error into the queue repeatedly, so that every later read raises it.
        """
        watch: Any = _BlockingToAsyncClientAdapter(self._client).watch(resume=token, **self._selection)
        try:
            async with contextlib.aclosing(watch):
                async for change in watch:
                    if change.kind not in ("resumed", "disconnected"):
                        await self._sender.send(change)
        except Exception as error:  # noqa: BLE001 - each later read raises it
            while True:
                await self._sender.send(error)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        return await self.next_change()

    async def next_change(self) -> Change:
        """Waits for the next change, and returns it. If the watch has failed, raises its error."""
        return _return_change_or_raise(await self._changes.receive())

    def take(self) -> Change | None:
        """Returns the next change without waiting, or None if no change is ready.

        If the watch has failed, raises its error.
        """
        with contextlib.suppress(trio.WouldBlock):
            return _return_change_or_raise(self._changes.receive_nowait())
        return None


def _return_change_or_raise(change_or_error: Change | Exception) -> Change:
    if isinstance(change_or_error, Exception):
        raise change_or_error
    return change_or_error


class _AwaitableResultMixin:
    """A mixin that makes the result of a blocking call awaitable. Awaiting it returns the original result."""

    plain: Any

    def __await__(self) -> Generator[Any, None, Any]:
        return self._checkpoint_and_return_result().__await__()

    async def _checkpoint_and_return_result(self) -> Any:
        # Let other tasks run, as any `await` should. Do not raise Cancelled, because the blocking call has already
        # finished and its result would be lost.
        await trio.lowlevel.cancel_shielded_checkpoint()
        return self.plain

    def __repr__(self) -> str:
        return repr(self.plain)

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        # Copy or pickle only the original result, without this awaitable wrapper.
        return operator.getitem, ([self.plain], 0)


@functools.cache
def _make_awaitable_subclass(result_class: type) -> type:
    """Returns a subclass of the given class that has the same name, and whose instances can be awaited."""
    return type(result_class.__name__, (_AwaitableResultMixin, result_class), {})


def _make_result_awaitable(plain: Any) -> Any:
    """Returns a copy of a call's result that behaves like the original, and can also be awaited."""
    wrapper: Any = _make_awaitable_subclass(plain.__class__)(plain)
    wrapper.__dict__.update(getattr(plain, "__dict__", {}), plain=plain)
    return wrapper


def _wrap_method_to_return_awaitable(
    blocking_method: Callable[Concatenate[Client, _Arguments], object],
) -> Callable[Concatenate[Client, _Arguments], Any]:
    """Wraps a blocking `Client` method so that, under trio, its result can be used directly or awaited."""

    @functools.wraps(blocking_method)
    def method(client: Client, /, *args: _Arguments.args, **keywords: _Arguments.kwargs) -> Any:
        result = blocking_method(client, *args, **keywords)
        return _make_result_awaitable(result) if is_in_trio() else result

    return method


class TrioClient(Client):
    """A `Client` that also has the async methods of an `EmbeddedAgent`."""

    claim: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.claim)
    renew: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.renew)
    cancel: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.cancel)
    extend: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.extend)
    claims: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.claims)
    gpus: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.gpus)
    place_claim: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.place_claim)
    wait: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.wait)
    join: Callable[..., Any] = _wrap_method_to_return_awaitable(Client.join)

    def reserve(self, **wanted: Unpack[ReserveKeywords]) -> SyncOrAsyncContextManager[Claim, AsyncClaim]:
        return SyncOrAsyncContextManager(
            super().reserve(**wanted), _BlockingToAsyncClientAdapter(self).reserve(**wanted)
        )

    def reserve_group(
        self, copies: int, *, strategy: Strategy = "pack", **wanted: Unpack[ReserveKeywords]
    ) -> SyncOrAsyncContextManager[list[Claim], list[AsyncClaim]]:
        keywords: dict[str, Any] = {"strategy": strategy, **wanted}
        return SyncOrAsyncContextManager(
            super().reserve_group(copies, **keywords),
            _BlockingToAsyncClientAdapter(self).reserve_group(copies, **keywords),
        )

    def keep(
        self, claims: Iterable[Mapping[str, Any]], *, handover: str | None = None
    ) -> SyncOrAsyncContextManager[list[Claim], list[AsyncClaim]]:
        return SyncOrAsyncContextManager(
            super().keep(claims, handover=handover), _BlockingToAsyncClientAdapter(self).keep(claims, handover=handover)
        )

    def actor(
        self,
        name: str,
        handle: str,
        claim: Mapping[str, Any],
        *,
        handover: str | None = None,
        labels: Mapping[str, Label] | None = None,
    ) -> SyncOrAsyncContextManager[PublishedActor, AsyncPublishedActor]:
        keywords: dict[str, Any] = {"handle": handle, "claim": claim, "handover": handover, "labels": labels}
        return SyncOrAsyncContextManager(
            super().actor(name, **keywords), _BlockingToAsyncClientAdapter(self).actor(name, **keywords)
        )

    def hold(
        self, claim_id: str, *, node: AnyNode | None = None, **wanted: Unpack[ClaimKeywords]
    ) -> SyncOrAsyncContextManager[Claim, AsyncClaim]:
        keywords: dict[str, Any] = {"node": node, **wanted}
        return SyncOrAsyncContextManager(
            super().hold(claim_id, **keywords), _BlockingToAsyncClientAdapter(self).hold(claim_id, **keywords)
        )

    def published(
        self, runtime: str, instance: str, handle: str, **more: Unpack[PublishKeywords]
    ) -> PublishedServiceContextManager:
        """Announces a running service to the cluster during a `with` or `async with` block, so that others can find it.

        `runtime` is the service's name, `instance` identifies this copy of it, and `handle` is the address at which
        callers reach it. See `Client.published` for the other arguments.
        """
        names = runtime, instance, handle
        return PublishedServiceContextManager(
            super().published(*names, **more), _BlockingToAsyncClientAdapter(self).published(*names, **more)
        )

    def watch(
        self, *, labels: LabelSelection = True, vitals: bool = False, bookmarks: bool = False, resume: str = ""
    ) -> SyncOrAsyncChangeIterator:
        """Yields a `snapshot` of all nodes, and then each change, to `for` or `async for` (see `Client.watch`)."""
        keywords: dict[str, Any] = {"labels": labels, "vitals": vitals, "bookmarks": bookmarks, "resume": resume}
        return SyncOrAsyncChangeIterator(
            super().watch(**keywords), _BlockingToAsyncClientAdapter(self).watch(**keywords)
        )

    def changes(self, *, labels: LabelSelection = True, vitals: bool = False) -> SocketChangeQueue:
        """Returns a queue of the cluster's changes from now on: `with agent.changes() as changes`."""
        return SocketChangeQueue(self, labels=labels, vitals=vitals)

    async def joined(self) -> None:
        """Waits without a time limit until the agent has joined a cluster."""
        while not (await _run_in_thread(self.status))["joined"]:  # noqa: ASYNC110 - the socket has no event for it
            await trio.sleep(RETRY_SECONDS)
