"""Changes of the cluster for a host program: a queue, awaited in the agent's loop or polled in other threads.

`embedded` and `agent_thread` return these queues from `changes`.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from typing import Self

from .. import forks
from ..client.requests import seconds
from ..client.values import Change
from ..cluster.subscriptions import EventsLost, NodeEvent, Subscription, Subscriptions

_ChangeConverter = Callable[[NodeEvent | EventsLost], Change]


class Changes:
    """A bounded queue of changes: a context manager and async iterator for the thread of the agent's loop.

    A reader that is too slow gets one `resync` with all nodes instead of the missed changes.
    """

    def __init__(
        self,
        subscription: Subscription,
        change_of: _ChangeConverter,
        until_end: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._until_end = until_end
        self._subscription = subscription
        self._change_of = change_of

    def __enter__(self) -> Self:
        self._subscription.__enter__()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._subscription.__exit__()

    def __aiter__(self) -> AsyncIterator[Change]:
        return self

    async def __anext__(self) -> Change:
        return await self.next_change()

    async def next_change(self) -> Change:
        """Waits for the next change. Raises AgentClosed when the agent has ended, and all earlier changes were read."""
        if (change := self.take()) is not None:
            return change
        with self._until_end():
            return self._change_of(await self._subscription.next_change())

    def take(self) -> Change | None:
        """Returns the next change, or None when there is none now."""
        event = self._subscription.pop_event()
        return None if event is None else self._change_of(event)


class PolledChanges:
    """A bounded queue of changes that any thread can `poll`. End it with `close`, or use it as a context manager.

    A reader that is too slow gets one `resync` with all nodes instead of the missed changes.
    """

    def __init__(self, queue: PolledQueue, change_of: _ChangeConverter, close: Callable[[], None]) -> None:
        self._queue = queue
        self._change_of = change_of
        self._close = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        self._close()

    def poll(self, timeout: float | None = 0.0) -> Change | None:
        """Returns the next change; None when there is none within `timeout` seconds (None: wait without limit).

        Raises:
            AgentClosed: the agent has ended, and all earlier changes were read.
        """
        event = self._queue.poll(None if timeout is None else seconds(timeout, threading.TIMEOUT_MAX))
        return None if event is None else self._change_of(event)


class PolledQueue(Subscription):
    """The queue behind `PolledChanges`: filled in the agent's loop, read in any thread."""

    def __init__(self, source: Subscriptions, *, vitals: bool, must_run: Callable[[], None]) -> None:
        """`must_run`: raises AgentClosed when the agent has ended."""
        super().__init__(source, vitals=vitals)
        self._changed = threading.Condition()
        self._must_run = must_run
        self._ended = False
        forks.call_after_fork(self._in_child)

    def _in_child(self) -> None:
        self._changed = threading.Condition()  # the agent's thread may have held the old one at the fork
        self._ended = True

    def enqueue_if_wanted(self, event: NodeEvent) -> None:
        with self._changed:
            super().enqueue_if_wanted(event)
            self._changed.notify_all()

    def end(self) -> None:
        """Wakes all threads that wait in `poll`, and makes later polls return without waiting."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def poll(self, timeout: float | None) -> NodeEvent | EventsLost | None:
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self.has_pending_events, timeout)
            event = self.pop_event()
        if event is None:
            self._must_run()
        return event
