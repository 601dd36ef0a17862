"""Holds the claim and the listing of one slot until the user's function has returned."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Unpack

from ..client.claim import Claim
from ..client.methods.holding import accepted_requirement
from ..errors import BadArgument, UsageError
from ..protocol.worker_labels import EPOCH, MEMBER, SLOT
from ..supervision.observer import WatchingClient
from .plan import NO_HANDLE, UNHEALTHY

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

# A function that returns by itself within this many seconds of `ready` has failed, so that it is not rerun in a loop.
_MIN_LIFE_SECONDS = 1.0
# Seconds for which a cancelled task may clean up before its claim is released.
_CANCEL_SECONDS = 1.0


class HostingFailed(Exception):
    """The user's function has broken a rule of the pool. The message has none of the user's data."""


class ReservingClient(WatchingClient, Protocol):
    """A `WatchingClient` that can hold claims."""

    def reserve(self, **wanted: Unpack[ReserveKeywords]) -> contextlib.AbstractContextManager[Claim]: ...


class RunningHost(NamedTuple):
    """The user's function for one slot, after its start."""

    outcome: Future[object]
    set_lost: Callable[[], object]
    cancel: Callable[[], object] | None
    """None for a thread, which cannot be cancelled."""


class PoolSpec(NamedTuple):
    """The checked arguments of a member."""

    name: str
    slots: int
    start_host: Callable[[Hosting], RunningHost]
    require: str
    demand: Mapping[str, Any]
    grace_s: float
    start_time_s: float


class Hosting:
    """One attempt to host a slot. Creating it claims the resources and lists the slot as starting; then call `run`.

    Raises NotReserved if the node has no room.
    """

    def __init__(  # noqa: PLR0913 - what identifies a holder
        self, client: ReservingClient, spec: PoolSpec, *, member: str, node_id: str, index: int, epoch: int
    ) -> None:
        self.spec: PoolSpec = spec
        self.index: int = index
        self.epoch: int = epoch
        self.stop_reason: str | None = None
        self.is_ready: bool = False
        self._ready_at = math.inf
        self._should_stop = threading.Event()
        self._listing_lock = threading.Lock()
        with contextlib.ExitStack() as held:
            # Release the claim first. That withdraws both entries in one step, so the successor starts sooner.
            self._listing = held.enter_context(contextlib.ExitStack())
            note = f"slot {index} of {spec.name}"
            reservation = client.reserve(
                node=node_id, require=spec.require, grace=spec.grace_s, note=note, **spec.demand
            )
            with accepted_requirement.set(spec.require):
                self.claim: Claim = held.enter_context(reservation)
            claim_id, labels = self.claim.claim_id, {SLOT: index, EPOCH: epoch, MEMBER: member}
            self._publish = partial(client.published, spec.name, claim_id, claim_id=claim_id, labels=labels)
            self._listing.enter_context(self._publish(NO_HANDLE, state="starting"))
            self._held = held.pop_all()

    def request_stop(self, reason: str) -> None:
        self.stop_reason = self.stop_reason or reason
        self._should_stop.set()

    def publish_ready(self, handle: str, health: Callable[[], object]) -> None:
        """Lists the slot as ready, unless it is stopping already."""
        if handle == NO_HANDLE:
            raise BadArgument(f"argument handle: {NO_HANDLE!r} means that a slot has no handle", path="handle")
        with self._listing_lock:
            if self.is_ready:
                raise UsageError("this slot is ready already")
            if not self._should_stop.is_set() and not self.claim.lost.is_set():
                self._listing.enter_context(self._publish(handle, health=health))
                self.is_ready, self._ready_at = True, time.monotonic()

    def run(self) -> None:
        """Runs the user's function until it returns or its grace period is over, and then frees the slot.

        Raises the function's error, or HostingFailed.
        """
        spec = self.spec
        with self._held:
            host = spec.start_host(self)
            host.outcome.add_done_callback(lambda _: self._should_stop.set())
            is_late = not self._should_stop.wait(min(spec.start_time_s, threading.TIMEOUT_MAX)) and not self.is_ready
            if is_late:
                self.request_stop("it was not ready in time")
            self._should_stop.wait()
            with self._listing_lock:
                host.set_lost()
            if wait([host.outcome], spec.grace_s).not_done:
                if host.cancel is not None:
                    host.cancel()
                    wait([host.outcome], _CANCEL_SECONDS)
                raise HostingFailed(f"`run` has not returned {spec.grace_s:g} s after `lost` was set")
        host.outcome.result()
        if is_late:
            raise HostingFailed(f"`run` has not called `ready` within {spec.start_time_s:g} s")
        if self.stop_reason == UNHEALTHY:
            raise HostingFailed(UNHEALTHY)
        if self.stop_reason is None and time.monotonic() - self._ready_at < _MIN_LIFE_SECONDS:
            raise HostingFailed("`run` has returned at once; it should call `ready`, and then wait for `lost`")
