"""Makes the changes of one state file in order, while the event loop goes on.

A flush (`fsync`) can take seconds on an SD card or a busy disk. If the loop waited for it, the node would miss its
probes and be declared dead. So each change has three steps:

    1. plan    in the loop     Checks the request against the current state, and computes the new state. May refuse.
    2. store   in a thread     Writes the new state. May fail. Until it ends, queries and gossip see the old state.
    3. apply   in the loop     Makes the new state the current one, publishes it, and computes the caller's result.

Write a change so that only step 3 alters memory, and so that step 1 makes all checks. Then a refusal or a failed write
leaves nothing to undo, and nobody hears of a state that a crash could take back. The next change is planned only after
step 3, so no plan is made from a stale state.

A change cannot be cancelled: a file that was stored but not applied would change the node at its next start. So a
stopping agent waits for its changes.

An agent inside a user's program also has synchronous methods, which may be called in the loop's thread. Such a caller
cannot wait for its turn, because the change before it needs the loop for step 3. So `execute_blocking` finishes that
change itself, and then takes its own three steps. It overtakes only changes that are not planned yet.
"""

import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import attrs
import trio

from .threads import write_in_thread

Result = TypeVar("Result")


@attrs.frozen(kw_only=True)
class PlannedChange(Generic[Result]):
    """Steps 2 and 3 of a change. `store` is None if there is nothing to write."""

    store: Callable[[], None] | None = None
    apply: Callable[[], Result]


class ChangeQueue:
    """The changes of one state file. Its methods are for the loop's thread, and raise the error of any step."""

    def __init__(self) -> None:
        self._turn = trio.StrictFIFOLock()
        self._begun: _RunningChange[Any] | None = None
        """The change that is planned but not finished."""

    @trio.lowlevel.enable_ki_protection
    async def execute(self, plan: Callable[[], PlannedChange[Result]]) -> Result:
        """Makes a change after all earlier ones. Returns the result of its `apply`, even in a cancelled scope."""
        with trio.CancelScope(shield=True):
            async with self._turn:
                planned = plan()
                change = _RunningChange(planned)
                self._begun = change
                if planned.store is not None:
                    await write_in_thread(change.store)
                self._finish_running_change()
        return change.result()  # pyright: ignore[reportPossiblyUnboundVariable] - the shielded block always completes

    def execute_blocking(self, plan: Callable[[], PlannedChange[Result]]) -> Result:
        """Makes a change now, and returns the result of its `apply`. Blocks the loop while the disk works."""
        self._finish_running_change()
        change = _RunningChange(plan())
        change.finish()
        return change.result()

    async def wait_until_empty(self) -> None:
        """Returns when all changes are finished, even in a cancelled scope."""
        with trio.CancelScope(shield=True):
            while self._turn.locked():
                await self._turn.acquire()
                self._turn.release()

    def _finish_running_change(self) -> None:
        change = self._begun
        if change is not None:
            self._begun = None
            change.finish()


class _RunningChange(Generic[Result]):
    """A change from its plan to its result. It keeps an error for its own caller, whoever finishes it."""

    def __init__(self, planned: PlannedChange[Result]) -> None:
        self._planned = planned
        self._storing = threading.Lock()
        self._has_tried_to_store = False
        self._error: Exception | None = None
        """The error of step 2 or 3."""
        self._result: Result

    def store(self) -> None:
        """Takes step 2 once. The thread and a blocking caller may both call this: the second waits for the first."""
        with self._storing:
            if self._has_tried_to_store or self._planned.store is None:
                return
            self._has_tried_to_store = True
            try:
                self._planned.store()
            except Exception as error:  # noqa: BLE001 - raised by `result`
                self._error = error

    def finish(self) -> None:
        """Takes the remaining steps."""
        self.store()
        if self._error is None:
            try:
                self._result = self._planned.apply()
            except Exception as error:  # noqa: BLE001 - raised by `result`
                self._error = error

    def result(self) -> Result:
        if self._error is not None:
            raise self._error
        return self._result
