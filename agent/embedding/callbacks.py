"""Runs the callbacks that a program has registered with `on_change`, and delays them during disk writes.

The delay prevents a deadlock. Suppose that a thread holds a lock while it calls `set_labels`, which writes to disk, and
that a callback takes the same lock. The callback would block the agent's thread while it waits for the lock. The write
needs the agent's thread too, so the write would never finish.

Blocking the event loop during each write would also prevent the deadlock. But with a slow disk, the agent would stop
responding, and other nodes would declare it dead.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import trio

from ..client.values import Change
from ..cluster.subscriptions import EventsLost, NodeEvent, Subscription
from ..log import Log

log: Log = Log("shoal.agent")


class ChangeCallbackDispatcher:
    """Delivers cluster changes to the `on_change` callbacks of one agent. Use it only in the agent's thread."""

    def __init__(self, change_of: Callable[[NodeEvent | EventsLost], Change]) -> None:
        self._change_of = change_of
        self._running_writes: set[object] = set()
        """The disk writes in progress. Callbacks are delayed until this set is empty."""
        self._delayed_deliveries: list[Callable[[], None]] = []
        """One function for each delayed callback. Calling the function delivers that callback's pending changes."""

    def delay_callbacks_during_write(self, write_id: object) -> None:
        """Registers a disk write that has just begun, and pauses the program's callbacks until the write ends.

        The write is not registered if a callback is already waiting for an earlier write. Otherwise, a series of
        overlapping writes could starve that callback.
        """
        if not self._delayed_deliveries:
            self._running_writes.add(write_id)

    def resume_callbacks_after_write(self, write_id: object) -> None:
        """Unregisters a disk write, and runs the delayed callbacks if no other write is registered.

        The callbacks run immediately, so that a new write cannot start before them.
        """
        self._running_writes.discard(write_id)
        while self._delayed_deliveries and not self._running_writes:
            deliver_pending_changes = self._delayed_deliveries.pop(0)
            deliver_pending_changes()

    async def deliver_changes(
        self, callback: Callable[[Change], object], subscription: Subscription, scope: trio.CancelScope
    ) -> None:
        """Passes each cluster change from the subscription to `callback`, until `scope` is cancelled."""

        def deliver_pending_changes(first_event: NodeEvent | EventsLost, caught_up: trio.Event) -> None:
            # Deliver the change that was held back, and all changes that have been queued since.
            for event in [first_event, *iter(subscription.pop_event, None)]:
                if not scope.cancel_called:
                    self._invoke_callback(callback, event)
            caught_up.set()

        with scope, subscription:
            while True:
                event = await subscription.next_change()
                if self._running_writes:
                    # Delay the callback during the disk write. `resume_callbacks_after_write` delivers the changes when
                    # the write ends.
                    caught_up = trio.Event()
                    self._delayed_deliveries.append(functools.partial(deliver_pending_changes, event, caught_up))
                    await caught_up.wait()
                else:
                    self._invoke_callback(callback, event)

    def _invoke_callback(self, callback: Callable[[Change], object], event: NodeEvent | EventsLost) -> None:
        change = self._change_of(event)
        try:
            callback(change)
        except BaseException:
            # Catch everything, because an exception that escapes a trio system task stops the event loop.
            log.exception("agent.callback_failed", change=change.kind)
