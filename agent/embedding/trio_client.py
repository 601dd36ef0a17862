"""`TrioClient`: what `open_local_agent` yields when the machine has an agent.

Lines that were written for an `EmbeddedAgent` must work on it, and so must those for a blocking `Client`. A block or a
loop tells which is meant, by `async with` or `async for`, and then never blocks trio. A plain call such as `claim`
cannot know whether it will be awaited. So it blocks, and returns a value that may also be awaited. `release` and
`wait_drained` cannot: released programs get a bool and None from them, and these have no subclasses.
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
from .blocks import EitherBlock, PublishedBlock
from .streams import SystemTask, is_in_trio

if TYPE_CHECKING:
    from ..client.claim import AsyncClaim, Claim
    from ..client.hints import ClaimKeywords, PublishKeywords, ReserveKeywords, Strategy
    from ..client.methods.async_actor import AsyncPublishedActor
    from ..client.methods.blocking import PublishedActor
    from ..client.requests import AnyNode, LabelSelection
    from ..client.values import Label

_Arguments = ParamSpec("_Arguments")
_Value = TypeVar("_Value")


async def _in_thread(work: Callable[..., _Value], *args: Any, abandon: bool = True) -> _Value:
    """Uses none of the host's 40 threads, because each held claim keeps one."""
    return await trio.to_thread.run_sync(work, *args, abandon_on_cancel=abandon, limiter=trio.CapacityLimiter(math.inf))


class _AwaitedStream:
    """A blocking stream for a task (see `AsyncAnswers`)."""

    def __init__(self, stream: ClientStream) -> None:
        self._stream = stream
        self._reading = threading.Lock()  # the thread of a cancelled `receive` reads on until the stream ends

    async def receive(self, timeout: float | None) -> dict[str, Any] | None:
        return await _in_thread(self._alone, self._stream.receive, timeout)

    def cancel(self) -> None:
        self._stream.cancel()

    async def close(self) -> None:
        self.cancel()
        with trio.move_on_after(ENDING_SECONDS, shield=True):
            await _in_thread(self._alone, self._stream.close)

    def _alone(self, work: Callable[..., _Value], *args: Any) -> _Value:
        with self._reading:
            return work(*args)


class _AwaitedCalls(AsyncSocketCalls):
    """The async methods for trio, on the connections of a blocking client."""

    _has_connected = True

    def __init__(self, client: Client) -> None:
        self._client, self.timeout = client, client.timeout

    async def call(
        self, call: str, args: Mapping[str, Any] | None = None, timeout: float | None = None
    ) -> dict[str, Any]:
        return await _in_thread(self._client.call, call, args, timeout)

    _run_command = call

    async def _open_stream(self, call: str, args: Mapping[str, Any], timeout: float) -> _AwaitedStream:
        return _AwaitedStream(await _in_thread(self._client._open_stream, call, args, timeout, abandon=False))  # noqa: SLF001

    async def _sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def _new_event(self) -> trio.Event:
        return trio.Event()

    def _start_background(self, work: Callable[[], Awaitable[None]]) -> SystemTask:
        return SystemTask(work)


class EitherWatch(Iterator[Change], AsyncIterator[Change]):
    """Changes for `for` or for `async for`."""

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


class SocketChanges:
    """`Changes` of an agent in another process. A task reads ahead, so that a cancelled wait loses no change."""

    def __init__(self, client: Client, **selection: Any) -> None:
        self._client, self._selection = client, selection
        self._sender, self._changes = trio.open_memory_channel[Change | Exception](1)
        self._reader: SystemTask

    def __enter__(self) -> Self:
        token = next(self._client.watch(labels=False)).token
        self._reader = SystemTask(functools.partial(self._read, token))
        return self

    def __exit__(self, *_exception: object) -> None:
        self._reader.scope.cancel()

    async def _read(self, token: str) -> None:
        watch: Any = _AwaitedCalls(self._client).watch(resume=token, **self._selection)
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
        return _raised(await self._changes.receive())

    def take(self) -> Change | None:
        with contextlib.suppress(trio.WouldBlock):
            return _raised(self._changes.receive_nowait())
        return None


def _raised(change: Change | Exception) -> Change:
    if isinstance(change, Exception):
        raise change
    return change


class _Answered:
    """Mixed into the class of an answer. Awaiting it gives the `plain` answer."""

    plain: Any

    def __await__(self) -> Generator[Any, None, Any]:
        return self._after_other_tasks().__await__()

    async def _after_other_tasks(self) -> Any:
        await trio.lowlevel.cancel_shielded_checkpoint()  # the call has had its effect
        return self.plain

    def __repr__(self) -> str:
        return repr(self.plain)

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return operator.getitem, ([self.plain], 0)  # a copy or a pickle is plain


@functools.cache
def _answered(kind: type) -> type:
    return type(kind.__name__, (_Answered, kind), {})


def _awaitable(plain: Any) -> Any:
    answer: Any = _answered(plain.__class__)(plain)
    answer.__dict__.update(getattr(plain, "__dict__", {}), plain=plain)
    return answer


def _either_call(
    blocking: Callable[Concatenate[Client, _Arguments], object],
) -> Callable[Concatenate[Client, _Arguments], Any]:
    @functools.wraps(blocking)
    def method(client: Client, /, *args: _Arguments.args, **keywords: _Arguments.kwargs) -> Any:
        answer = blocking(client, *args, **keywords)
        return _awaitable(answer) if is_in_trio() else answer

    return method


class TrioClient(Client):
    """A `Client` that also has the async methods of an `EmbeddedAgent`."""

    claim: Callable[..., Any] = _either_call(Client.claim)
    renew: Callable[..., Any] = _either_call(Client.renew)
    cancel: Callable[..., Any] = _either_call(Client.cancel)
    extend: Callable[..., Any] = _either_call(Client.extend)
    claims: Callable[..., Any] = _either_call(Client.claims)
    gpus: Callable[..., Any] = _either_call(Client.gpus)
    place_claim: Callable[..., Any] = _either_call(Client.place_claim)
    wait: Callable[..., Any] = _either_call(Client.wait)
    join: Callable[..., Any] = _either_call(Client.join)

    def reserve(self, **wanted: Unpack[ReserveKeywords]) -> EitherBlock[Claim, AsyncClaim]:
        return EitherBlock(super().reserve(**wanted), _AwaitedCalls(self).reserve(**wanted))

    def reserve_group(
        self, copies: int, *, strategy: Strategy = "pack", **wanted: Unpack[ReserveKeywords]
    ) -> EitherBlock[list[Claim], list[AsyncClaim]]:
        asked: dict[str, Any] = {"strategy": strategy, **wanted}
        return EitherBlock(super().reserve_group(copies, **asked), _AwaitedCalls(self).reserve_group(copies, **asked))

    def keep(
        self, claims: Iterable[Mapping[str, Any]], *, handover: str | None = None
    ) -> EitherBlock[list[Claim], list[AsyncClaim]]:
        return EitherBlock(super().keep(claims, handover=handover), _AwaitedCalls(self).keep(claims, handover=handover))

    def actor(
        self,
        name: str,
        handle: str,
        claim: Mapping[str, Any],
        *,
        handover: str | None = None,
        labels: Mapping[str, Label] | None = None,
    ) -> EitherBlock[PublishedActor, AsyncPublishedActor]:
        asked: dict[str, Any] = {"handle": handle, "claim": claim, "handover": handover, "labels": labels}
        return EitherBlock(super().actor(name, **asked), _AwaitedCalls(self).actor(name, **asked))

    def hold(
        self, claim_id: str, *, node: AnyNode | None = None, **wanted: Unpack[ClaimKeywords]
    ) -> EitherBlock[Claim, AsyncClaim]:
        asked: dict[str, Any] = {"node": node, **wanted}
        return EitherBlock(super().hold(claim_id, **asked), _AwaitedCalls(self).hold(claim_id, **asked))

    def published(self, runtime: str, instance: str, handle: str, **more: Unpack[PublishKeywords]) -> PublishedBlock:
        """Publishes a worker or a runtime during a `with` or `async with` block (see `Client.published`)."""
        names = runtime, instance, handle
        return PublishedBlock(super().published(*names, **more), _AwaitedCalls(self).published(*names, **more))

    def watch(
        self, *, labels: LabelSelection = True, vitals: bool = False, bookmarks: bool = False, resume: str = ""
    ) -> EitherWatch:
        """Yields a `snapshot` with all nodes, then each change. See `Client.watch`."""
        asked: dict[str, Any] = {"labels": labels, "vitals": vitals, "bookmarks": bookmarks, "resume": resume}
        return EitherWatch(super().watch(**asked), _AwaitedCalls(self).watch(**asked))

    def changes(self, *, labels: LabelSelection = True, vitals: bool = False) -> SocketChanges:
        """Returns the changes from now on: `with agent.changes() as changes`."""
        return SocketChanges(self, labels=labels, vitals=vitals)

    async def joined(self) -> None:
        """Waits until the agent has joined a cluster."""
        while not (await _in_thread(self.status))["joined"]:  # noqa: ASYNC110 - the socket has no event for it
            await trio.sleep(RETRY_SECONDS)
