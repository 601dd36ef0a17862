"""Tracks the workers that are stopping: they no longer count as replicas, but their claims may still hold resources.

A worker leaves the list of workers as soon as it is cancelled or evicted. It keeps its claim, and so its GPU and its
port, until it has finished its requests or saved its state. Gossip does not carry claims, so each of the waits below
has a thread that polls the worker's node. The reconciler learns from here that capacity is about to become free. So it
does not stop a second worker to get that capacity, and does not abort a rolling update for the lack of it.

    wait       begins when                         ends when                         counts in
    CANCELLED  this supervisor stops the worker    its claim has ended, or the       `vacating_nodes`
                                                   cancel has failed
    HAS_PORT   an on-demand worker with a fixed    its claim has ended               `vacating_nodes`
               port leaves the list
    IN_GRACE   any worker leaves the list, unless  its node says that the claim is   `actors_in_grace`
               its node is dead, gone or draining  not in an actor's grace period

One worker can be in several waits. Each wait also ends when the node does not answer, or when the supervisor exits.
A successor may then be started too early, but no node grants its capacity twice. `--stop-first` must be certain that a
worker has stopped, and uses `lingering_claims` for that.

Example: an update stops the actor `a1` on the node `a`. The actor takes 17 s to save its state.

    time  event                       vacating_nodes  actors_in_grace
      0   the supervisor cancels a1   a               0
      0   a1 leaves the list          a               1
     17   the claim of a1 ends        none            0

If a user cancels `a1` instead, only the wait `IN_GRACE` begins.
"""

from __future__ import annotations

import enum
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...capabilities.support.timed_waits import JoinableThread
from .worker_calls import wait_for_claim_end, wait_for_grace_period_end

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient
    from ..client.values import Worker


class _WaitKind(enum.Enum):
    CANCELLED = enum.auto()
    HAS_PORT = enum.auto()
    IN_GRACE = enum.auto()


@dataclass(eq=False)
class _WaitForWorkerStop:
    kind: _WaitKind
    worker: Worker
    thread: JoinableThread | None = None
    """The thread that polls the worker's node; None until that thread has been started."""


class StoppingWorkers:
    """The stopping workers of one service. Any thread may use it, and no method blocks.

    `start_thread` runs a function in the background. `is_running` returns False once the supervisor has exited.
    """

    def __init__(
        self,
        client: AnyClient,
        *,
        start_thread: Callable[[Callable[[], None]], JoinableThread],
        is_running: Callable[[], bool],
    ) -> None:
        self._client = client
        self._start_thread = start_thread
        self._is_running = is_running
        self._lock = threading.Lock()
        self._waits: list[_WaitForWorkerStop] = []
        """One entry for each thread that waits for a worker to stop. `_lock` guards it; each thread removes its own."""

    @property
    def vacating_nodes(self) -> set[str]:
        """The ids of the nodes where a stopped worker still holds resources, which will soon become free."""
        return {wait.worker.node_id for wait in self._waits_of_kind(_WaitKind.CANCELLED, _WaitKind.HAS_PORT)}

    @property
    def actors_in_grace(self) -> int:
        """The number of unlisted workers that may still be shutting down within their grace period."""
        return len(self._waits_of_kind(_WaitKind.IN_GRACE))

    @property
    def cancelling_threads(self) -> list[JoinableThread]:
        """The threads that cancel a worker. Their cancellation may not have reached the worker's node yet."""
        return [wait.thread for wait in self._waits_of_kind(_WaitKind.CANCELLED) if wait.thread is not None]

    def cancel_and_track(self, worker: Worker, cancel: Callable[[Worker], bool]) -> None:
        """Calls `cancel` in a background thread. If that returns True, tracks the worker until its claim has ended."""

        def cancel_and_wait() -> None:
            if cancel(worker):
                wait_for_claim_end(self._client, worker, self._is_running)

        self._start_wait_thread(_WaitForWorkerStop(_WaitKind.CANCELLED, worker), cancel_and_wait)

    def track_until_port_free(self, worker: Worker) -> None:
        """Tracks a stopping on-demand worker until it releases its resources, because its port is in use until then."""
        self._start_wait_thread(
            _WaitForWorkerStop(_WaitKind.HAS_PORT, worker),
            lambda: wait_for_claim_end(self._client, worker, self._is_running),
        )

    def track_grace_period(self, worker: Worker, *, on_end: Callable[[], None]) -> None:
        """Tracks an unlisted worker until its grace period is over, and then calls `on_end`.

        The callback is needed because the agent sends no event at the end of a grace period.
        """
        self._start_wait_thread(
            _WaitForWorkerStop(_WaitKind.IN_GRACE, worker),
            lambda: wait_for_grace_period_end(self._client, worker, self._is_running),
            on_end,
        )

    def _start_wait_thread(
        self, wait: _WaitForWorkerStop, block: Callable[[], None], on_end: Callable[[], None] = lambda: None
    ) -> None:
        def run() -> None:
            block()
            with self._lock:
                self._waits.remove(wait)
            on_end()

        with self._lock:
            self._waits.append(wait)
        wait.thread = self._start_thread(run)

    def _waits_of_kind(self, *kinds: _WaitKind) -> list[_WaitForWorkerStop]:
        with self._lock:
            return [wait for wait in self._waits if wait.kind in kinds]
