"""Queues through which a program reads the cluster's changes from its embedded agent.

`EmbeddedAgent.changes` returns `Changes`, which is awaited in the agent's event loop. `ThreadedAgent.changes` returns
`PolledChanges`, which other threads poll.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from typing import Self

from ...capabilities.support.timed_waits import wait_until
from .. import forks
from ..client.requests import clamp_timeout_seconds
from ..client.values import Change
from ..cluster.subscriptions import EventsLost, NodeEvent, Subscription, Subscriptions

_ChangeConverter = Callable[[NodeEvent | EventsLost], Change]


class Changes:
    """A bounded queue of cluster changes. Enter it with `with`, and read it with `async for`.

    Use it only in the thread that runs the agent. If the reader falls behind, the missed changes are replaced by one
    `resync` change that lists all nodes.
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
        """Waits for the next change, and returns it.

        Raises:
            AgentClosed: the agent has stopped, and all earlier changes have been read.
        """
        if (change := self.take()) is not None:
            return change
        with self._until_end():
            return self._change_of(await self._subscription.next_change())

    def take(self) -> Change | None:
        """Returns the next change without waiting, or None if the queue is empty."""
        event = self._subscription.pop_event()
        return None if event is None else self._change_of(event)


class PolledChanges:
    """A bounded queue of cluster changes that any thread can `poll`. Use it in a `with` block, or call `close`.

    If the reader falls behind, the missed changes are replaced by one `resync` change that lists all nodes.
    """

    def __init__(self, queue: ThreadSafeNodeEventQueue, change_of: _ChangeConverter, close: Callable[[], None]) -> None:
        self._queue = queue
        self._change_of = change_of
        self._close = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Unsubscribes from changes, and wakes all threads that are waiting in `poll`."""
        self._close()

    def poll(self, timeout: float | None = 0.0) -> Change | None:
        """Returns the next change, or None if no change arrives within `timeout` seconds.

        With `timeout=None`, the wait has no time limit.

        Raises:
            AgentClosed: the agent has stopped, and all earlier changes have been read.
        """
        event = self._queue.poll(None if timeout is None else clamp_timeout_seconds(timeout, threading.TIMEOUT_MAX))
        return None if event is None else self._change_of(event)


class ThreadSafeNodeEventQueue(Subscription):
    """A thread-safe queue of node events. The agent's event loop fills it, and any thread can read it."""

    def __init__(self, source: Subscriptions, *, vitals: bool, must_run: Callable[[], None]) -> None:
        """Creates an empty queue. `must_run` is a function that raises AgentClosed if the agent has stopped."""
        super().__init__(source, vitals=vitals)
        self._changed = threading.Condition()
        self._must_run = must_run
        self._ended = False
        forks.call_after_fork(self._reset_after_fork)

    def _reset_after_fork(self) -> None:
        # Replace the condition variable, because the agent's thread may have held its lock during the fork.
        self._changed = threading.Condition()
        self._ended = True

    def enqueue_if_wanted(self, event: NodeEvent) -> None:
        with self._changed:
            super().enqueue_if_wanted(event)
            self._changed.notify_all()

    def wake_readers_and_stop_blocking(self) -> None:
        """Wakes all threads that wait in `poll`, and makes later polls return without waiting."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def poll(self, timeout: float | None) -> NodeEvent | EventsLost | None:
        with self._changed:
            wait_until(self._changed, lambda: self._ended or self.has_pending_events, timeout)
            event = self.pop_event()
        if event is None:
            self._must_run()
        return event
