"""Runs the callbacks of `on_change`, and delays them while one of the program's threads waits for a write to the disk.

A program may hold a lock around `set_labels`, and take the same lock in its callback. The callback runs in the agent's
thread, which the write needs too, so a callback during the write would be a deadlock. Blocking the loop for each write
would prevent that, but a slow disk would then get the node declared dead. So the loop goes on, and the callbacks wait.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import trio

from ..client.values import Change
from ..cluster.subscriptions import EventsLost, NodeEvent, Subscription
from ..log import Log

log: Log = Log("shoal.agent")


class Callbacks:
    """The callbacks of one agent. All methods are for the agent's thread."""

    def __init__(self, change_of: Callable[[NodeEvent | EventsLost], Change]) -> None:
        self._change_of = change_of
        self._writes: set[object] = set()
        """The running writes that delay the callbacks."""
        self._delayed: list[Callable[[], None]] = []
        """For each callback that waits for these writes, the function that passes it its changes."""

    def begin_write(self, write: object) -> None:
        """Delays the callbacks, unless one waits already: overlapping writes could otherwise delay it for ever."""
        if not self._delayed:
            self._writes.add(write)

    def end_write(self, write: object) -> None:
        """After the last write, runs the delayed callbacks at once, so that the next write cannot overtake them."""
        self._writes.discard(write)
        while self._delayed and not self._writes:
            catch_up = self._delayed.pop(0)
            catch_up()

    async def run(self, call: Callable[[Change], object], subscription: Subscription, scope: trio.CancelScope) -> None:
        """Passes each change of the subscription to `call`, until `scope` is cancelled."""

        def catch_up(first: NodeEvent | EventsLost, caught_up: trio.Event) -> None:
            for event in [first, *iter(subscription.pop_event, None)]:
                if not scope.cancel_called:
                    self._deliver(call, event)
            caught_up.set()

        with scope, subscription:
            while True:
                event = await subscription.next_change()
                if self._writes:
                    caught_up = trio.Event()
                    self._delayed.append(functools.partial(catch_up, event, caught_up))
                    await caught_up.wait()
                else:
                    self._deliver(call, event)

    def _deliver(self, call: Callable[[Change], object], event: NodeEvent | EventsLost) -> None:
        change = self._change_of(event)
        try:
            call(change)
        except BaseException:  # anything that leaves a system task would end the loop
            log.exception("agent.callback_failed", change=change.kind)
