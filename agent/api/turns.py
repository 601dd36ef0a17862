"""Limits the time that all clients together use in each turn of the event loop.

With a limit for each connection, 200 busy clients would delay gossip by 0.4 s, and other nodes would suspect this node.
So all connections share one time slice. When the slice is used up, further work waits: the users take turns, and the
connections of one user wait in order. So a thousand connections of one user delay an administrator by one turn. Gossip
and timers run between two turns. The connections of `socket` and `http` do their work through `Turns.take`.

Each slice is filled with waiting work. With one piece of work per turn, a starved agent, whose turns are long, would
serve fewer calls with a queue than without one, and the queue would never drain.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import attrs
import trio

T = TypeVar("T")

# Limit in seconds of client work per turn of the event loop. The shortest probe deadline allows a delay of 40 ms, and
# other tasks share each turn.
SLICE_SECONDS = 0.002


class ByUser(Generic[T]):
    """A round-robin queue over users. The items of one user keep their order."""

    def __init__(self) -> None:
        self._items: dict[int, deque[T]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._items.values()))

    def __bool__(self) -> bool:
        return bool(self._items)

    def put(self, uid: int, item: T) -> None:
        self._items.setdefault(uid, deque()).append(item)

    def drain(self) -> Iterator[T]:
        """Removes and yields the items, one from each user in turn."""
        while self._items:
            uid = next(iter(self._items))
            items = self._items.pop(uid)
            item = items.popleft()
            if items:
                self._items[uid] = items  # moves this user to the end of the rotation
            yield item


@attrs.define
class _QueuedWork:
    """Work that waits for a slice. `Turns.run` does it, stores its `result` or `error`, and then sets `done`."""

    work: Callable[[], object]
    result: Any = None
    error: Exception | None = None
    done: trio.Event = attrs.field(factory=trio.Event)


class Turns:
    """Shares event-loop time fairly among an agent's clients. `run` must be running while `take` is used."""

    def __init__(self) -> None:
        self._spent = 0.0
        self._waiting = ByUser[_QueuedWork]()
        self._wanted = trio.Event()

    async def take(self, uid: int, work: Callable[[], T]) -> T:
        """Runs `work`, which must not wait, when it is this user's turn. Without other clients that is at once.

        Work that has to wait runs in the task of `run`, and not at all if the caller is cancelled before its turn.
        """
        if self._spent < SLICE_SECONDS and not self._waiting:
            return self._charge(work)
        queued = _QueuedWork(work)
        self._waiting.put(uid, queued)
        self._wanted.set()
        await queued.done.wait()
        if queued.error is not None:
            raise queued.error
        return queued.result

    def _charge(self, work: Callable[[], T]) -> T:
        """Runs `work`, and charges its time to the current slice."""
        began = trio.current_time()
        try:
            return work()
        finally:
            self._spent += trio.current_time() - began
            if self._spent >= SLICE_SECONDS:
                self._wanted.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Starts a new slice in each turn of the loop, while clients wait."""
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            while self._spent >= SLICE_SECONDS or self._waiting:
                await trio.lowlevel.checkpoint()
                self._spent = 0.0
                self._fill_slice()

    def _fill_slice(self) -> None:
        """Does waiting work until the slice is used up."""
        for queued in self._waiting.drain():
            if not queued.done.statistics().tasks_waiting:  # its client is gone
                continue
            try:
                queued.result = self._charge(queued.work)
            except Exception as error:  # noqa: BLE001 - `take` raises it in the client's task
                queued.error = error
            queued.done.set()
            if self._spent >= SLICE_SECONDS:
                return
