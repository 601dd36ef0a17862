"""Keeps a process's listing of a pool current. One thread makes the passes, and another wakes it at each change."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Generator, Sequence

from ...capabilities.support.timed_waits import wait_for_event
from ..client.loops.in_thread import start_in_thread
from ..client.values import Worker, Workers
from ..errors import AgentClosed, NoPermission, Refused, ShoalError
from ..protocol.service_lookup import ALL_USERS, current_user_name
from ..protocol.worker_labels import (
    COUNT,
    FAILED_AT,
    FAILURE,
    MINORITY_SIZE,
    ROOM,
    WHY_NO_ROOM,
    get_int_label,
    get_text_label,
)
from ..supervision.observer import fetch_user_name, watch_service_changes
from .hosting import ReservingClient
from .listing import PoolListing
from .plan import MAX_SLOTS
from .slot import THREAD_NAME

# Seconds between passes while no event comes. A large listing takes milliseconds to read, so this is long.
_IDLE_SECONDS = 120.0
# Seconds until a pass or a watch that has failed is tried again.
RETRY_SECONDS = 0.25
# After a pass, its thread rests for this many times the CPU time that it took. The slots share the interpreter with it.
_REST_FACTOR = 3

log: logging.Logger = logging.getLogger("shoal.pool")


def seniority(member: Worker) -> tuple[bool, int, str]:
    """Returns the order in which members that disagree on the number of slots prevail."""
    return MINORITY_SIZE in member.labels, member.started or 0, member.instance


class PoolFollower:
    """Keeps the owners of a pool's slots in memory. `user` is None for the user of this process."""

    def __init__(self, client: ReservingClient, name: str, slots: int | None, user: str | None = None) -> None:
        self.name: str = name
        self.owners: tuple[Worker | None, ...] = ()
        """The owner of each slot. Empty while the number of slots is unknown."""
        self.error: BaseException | None = None
        """Why this object has stopped; None while it runs."""
        self._client, self._slots = client, slots
        self._user, self._is_user_certain = user or current_user_name(), user is not None
        self._members: Sequence[Worker] = ()
        self._listing = PoolListing(0, (), ())
        self._expires_at = math.inf
        """When the listing changes without an event."""
        self._other_users: Sequence[str] = ()
        self._agent_error = ""
        self._wake, self._has_left = threading.Event(), threading.Event()

    @contextlib.contextmanager
    def run_in_background(self) -> Generator[None]:
        """Runs during the block. Raises at once if the arguments cannot work."""
        self._begin()
        passes = start_in_thread(THREAD_NAME, self._make_passes)
        start_in_thread(THREAD_NAME, self._wake_at_changes)
        try:
            yield
        finally:
            try:
                self.leave().wait()
            finally:
                self.error = self.error or AgentClosed(f"the block of the pool {self.name} has ended")
                self._wake.set()
            passes.result()

    def leave(self) -> threading.Event:
        """Begins to give up this process's slots, and returns an event for their end. Routing goes on."""
        self._has_left.set()
        return self._has_left

    def describe_vacancy(self, index: int) -> str | None:
        """Returns the likely reason why a slot has no owner."""
        members = self._members
        if self._agent_error:
            return self._agent_error
        if not members and self._other_users:
            return f"no process of {self._user} hosts this pool; for another user's, pass user={self._other_users[0]!r}"
        if not members:
            return "no process hosts this pool"
        reasons: list[str] = []
        if holder := self._listing.best.get(index):
            reasons.append(f"it is starting on {holder.worker.node}")
        elif full := next((member for member in members if WHY_NO_ROOM in member.labels), None):
            reasons.append(f"{full.node} has no room: {full.labels[WHY_NO_ROOM]}")
        latest = max(members, key=lambda member: get_int_label(member.labels, FAILED_AT))
        if failure := get_text_label(latest.labels, FAILURE):
            reasons.append(f"the last failure was on {latest.node}: {failure}")
        if not reasons and not any(member.labels.get(ROOM) for member in members):
            return "no member is on a node that meets the requirement, takes work and has the resources free"
        return "; ".join(reasons) or None

    def _begin(self) -> None:
        listing = self._read_listing()
        self._raise_if_incompatible(listing.supervisors)
        self._update_owners(listing)

    def _make_pass(self) -> float:
        """Acts on the current listing. Returns the most seconds until the next pass."""
        self._update_owners(self._read_listing())
        return math.inf

    def _wait_for_change(self, seconds: float) -> None:
        wait_for_event(self._wake, seconds)

    def _end(self) -> None:
        """Cleans up after the last pass."""

    def _make_passes(self) -> None:
        try:
            self._repeat_passes()
            self._end()
        finally:
            self._has_left.set()

    def _repeat_passes(self) -> None:
        while self.error is None:
            began_cpu_s = time.thread_time()
            try:
                pause_s = min(self._make_pass(), self._expires_at - time.monotonic(), _IDLE_SECONDS)
                self._agent_error = ""
            except Exception as error:
                # Keep the slots and the known owners while the agent is away, because it may be restarting.
                pause_s, self._agent_error = RETRY_SECONDS, str(error)
                if isinstance(error, Refused | AgentClosed) or not isinstance(error, ShoalError):
                    log.exception("this process leaves the pool %s", self.name)
                    self.error = self.error or error
                    return
            time.sleep(_REST_FACTOR * (time.thread_time() - began_cpu_s))
            self._wait_for_change(pause_s)
            self._wake.clear()

    def _wake_at_changes(self) -> None:
        while self.error is None:
            with contextlib.suppress(ShoalError):
                for has_changed in watch_service_changes(self._client, self.name):
                    if self.error is not None:
                        return
                    if has_changed:
                        self._wake.set()
            # The agent may be gone, which only a pass finds out.
            self._wake.set()
            time.sleep(RETRY_SECONDS)

    def _read_listing(self) -> Workers:
        """Returns the workers and supervisors of the pool's user.

        `workers` would fall back to another user's service, which must not get this user's requests.
        """
        listing = self._client.workers(self.name, user=ALL_USERS)
        self._expires_at = math.inf if listing.changes_s is None else time.monotonic() + listing.changes_s
        users = {entry.user or "" for entry in (*listing, *listing.supervisors)}
        if users and self._user not in users and not self._is_user_certain:
            # In a container, the agent may know this user by another name.
            with contextlib.suppress(NoPermission, Refused):
                self._user = fetch_user_name(self._client)
            self._is_user_certain = True
        self._other_users = sorted(users - {self._user})
        supervisors = tuple(entry for entry in listing.supervisors if entry.user == self._user)
        return Workers((w for w in listing if w.user == self._user), supervisors, picture=lambda: listing.picture)

    def _raise_if_incompatible(self, supervisors: Sequence[Worker]) -> None:
        """Raises Refused if one of these is a supervisor, or a member with another number of slots."""
        for other in supervisors:
            if ROOM not in other.labels:
                raise Refused(f"{self.name} is no pool: it has a supervisor on {other.node}", hint="use another name")
            if self._slots not in (None, count := get_int_label(other.labels, COUNT)):
                text = f"the pool {self.name} has {count} slots on {other.node}, not {self._slots}"
                raise Refused(text, hint="to change the number, stop all members first")

    def _count_slots(self) -> int:
        senior = min(self._members, key=seniority, default=None)
        count = len(self.owners) if senior is None else get_int_label(senior.labels, COUNT)
        return count if count <= MAX_SLOTS else 0

    def _update_owners(self, listing: Workers, parsed: PoolListing | None = None) -> None:
        self._members = [entry for entry in listing.supervisors if ROOM in entry.labels]
        self._listing = parsed or PoolListing(self._count_slots(), listing.supervisors, listing)
        self.owners = self._listing.owners()
