"""Connects a process's part of a pool to its agent: follows the slots' owners, and carries out the core's actions.

One thread makes the passes, and another wakes it at each change of the listing. Each hosted slot has a thread too.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
import time
from collections.abc import Generator, Sequence
from concurrent.futures import Future, wait

from .. import __version__
from ..client import requests
from ..client.claim import NotReserved
from ..client.loops.in_thread import start_in_thread
from ..client.values import Label, Worker, Workers
from ..errors import AgentClosed, BadArgument, NoPermission, Refused, ShoalError, TryAgain, Unreachable
from ..protocol.claim_ids import generate_claim_id
from ..protocol.service_lookup import ALL_USERS, current_user_name
from ..protocol.worker_labels import (
    COUNT,
    FAILED_AT,
    FAILURE,
    MINORITY_SIZE,
    ROOM,
    VERSION,
    get_int_label,
    get_text_label,
)
from ..supervision.core.values import PEER_DISCOVERY_SECONDS
from ..supervision.observer import SupervisorRegistration, fetch_user_name, is_joining, watch_service_changes
from .core import EPOCH_RANDOM_BITS, TURN_SECONDS, MemberCore, minority_size
from .hosting import Hosting, HostingFailed, PoolSpec, ReservingClient
from .plan import MAX_SLOTS, PoolListing
from .slot import THREAD_NAME

# Seconds between passes while nothing changes. Other work frees and takes resources without an event.
_IDLE_SECONDS, _BUSY_SECONDS = 2.0, 0.25
# A label's value may have 256 bytes.
_MAX_FAILURE_BYTES = 200

_log = logging.getLogger("shoal.pool")


def _seniority(member: Worker) -> tuple[bool, int, str]:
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
        self._other_users: Sequence[str] = ()
        self._agent_error = ""
        self._wake = threading.Event()

    @contextlib.contextmanager
    def run_in_background(self) -> Generator[None]:
        """Runs during the block. Raises at once if the arguments cannot work."""
        self._begin()
        passes = start_in_thread(THREAD_NAME, self._make_passes)
        start_in_thread(THREAD_NAME, self._wake_at_changes)
        try:
            yield
        finally:
            self.error = self.error or AgentClosed(f"the block of the pool {self.name} has ended")
            self._wake.set()
            passes.result()

    def describe_vacancy(self) -> str | None:
        """Returns the likely reason why a slot has no owner."""
        members = self._members
        if self._agent_error:
            return self._agent_error
        if not members and self._other_users:
            return f"no process of {self._user} hosts this pool; for another user's, pass user={self._other_users[0]!r}"
        if not members:
            return "no process hosts this pool"
        latest = max(members, key=lambda member: get_int_label(member.labels, FAILED_AT))
        if failure := get_text_label(latest.labels, FAILURE):
            return f"the last failure was on {latest.node}: {failure}"
        if not any(member.labels.get(ROOM) for member in members):
            return "no member is on a node that meets the requirement, takes work and has the resources free"
        return None

    def _begin(self) -> None:
        listing = self._read_listing()
        self._raise_if_incompatible(listing.supervisors)
        self._update_owners(listing)

    def _make_pass(self) -> float:
        """Acts on the current listing. Returns the seconds until the next pass."""
        self._update_owners(self._read_listing())
        return _IDLE_SECONDS

    def _end(self) -> None:
        """Cleans up after the last pass."""

    def _make_passes(self) -> None:
        while self.error is None:
            try:
                pause_s, self._agent_error = self._make_pass(), ""
            except Exception as error:  # noqa: BLE001 - raised in the pool's callers
                # Keep the slots and the known owners while the agent is away, because it may be restarting.
                pause_s, self._agent_error = _BUSY_SECONDS, str(error)
                if isinstance(error, Refused | AgentClosed) or not isinstance(error, ShoalError):
                    _log.exception("this process leaves the pool %s", self.name)
                    self.error = self.error or error
                    break
            self._wake.wait(pause_s)
            self._wake.clear()
        self._end()

    def _wake_at_changes(self) -> None:
        while self.error is None:
            with contextlib.suppress(ShoalError):
                for has_changed in watch_service_changes(self._client, self.name):
                    if self.error is not None:
                        return
                    if has_changed:
                        self._wake.set()
            time.sleep(_BUSY_SECONDS)

    def _read_listing(self) -> Workers:
        """Returns the workers and supervisors of the pool's user.

        `workers` would fall back to another user's service, which must not get this user's requests.
        """
        listing = self._client.workers(self.name, user=ALL_USERS)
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
        senior = min(self._members, key=_seniority, default=None)
        count = len(self.owners) if senior is None else get_int_label(senior.labels, COUNT)
        return count if count <= MAX_SLOTS else 0

    def _update_owners(self, listing: Workers) -> None:
        self._members = [entry for entry in listing.supervisors if ROOM in entry.labels]
        self.owners = PoolListing(self._count_slots(), listing.supervisors, listing).owners()


class PoolMember(PoolFollower):
    """Also hosts its share of the slots, each under a claim on this node, and hands them over at the end."""

    def __init__(self, client: ReservingClient, spec: PoolSpec) -> None:
        super().__init__(client, spec.name, spec.slots)
        self._spec = spec
        self._instance = generate_claim_id()
        self._core = MemberCore(self._instance, spec.slots, spec.start_time_s + spec.grace_s + TURN_SECONDS)
        self._registration = SupervisorRegistration(client, spec.name, self._instance)
        self._hosted: dict[int, tuple[Hosting, Future[None]]] = {}
        self._last_failure: dict[str, Label] = {}
        self._node_id = ""
        self._minority = 0
        self._cluster_version = ""
        """The token of the view from which the node's id and `_minority` were read."""
        self._generation: int | None = None
        self._acts_at = 0.0

    def _begin(self) -> None:
        super()._begin()
        # Check the requirement alone, so that an error quotes the user's own text.
        self._client.find(self._spec.require, limit=1, labels=False, **self._spec.demand)
        try:
            with contextlib.suppress(TryAgain):
                self._make_pass()
        except BaseException:
            self._end()
            raise

    def _count_slots(self) -> int:
        return self._spec.slots

    def _make_pass(self) -> float:
        # Forget the ended slots before reading, so that the listing no longer has them.
        for index, (hosting, ended) in list(self._hosted.items()):
            if ended.done():
                del self._hosted[index]
                if (error := ended.exception()) is not None:
                    self._record_failure(index, error)
            elif hosting.claim.lost.is_set():
                hosting.request_stop(hosting.claim.lost_reason or "its claim has ended")
        listing = self._read_listing()
        self._update_owners(listing)
        self._raise_if_overruled(listing.supervisors)
        self._read_node_state(listing.picture.token)

        now = time.monotonic()
        actions = self._core.decide(now, listing.supervisors, listing, fits=self._fits(), minority=self._minority)
        self._registration.publish_labels({**actions.offer, **self._last_failure, VERSION: __version__})
        self._user, self._is_user_certain = self._registration.user, True
        if now < self._acts_at:
            return min(self._acts_at - now, _BUSY_SECONDS)
        for hosting, _ in self._hosted.values():
            if reason := actions.stops.get(hosting.epoch):
                hosting.request_stop(reason)
        for index in actions.takes:
            if index not in self._hosted and (self.error is not None or not self._take(index)):
                return 0
        return _BUSY_SECONDS if actions.is_busy else _IDLE_SECONDS

    def _end(self) -> None:
        # Withdraw the offer first, or the others would expect this member to take its slots again.
        with contextlib.suppress(ShoalError):
            self._registration.close()
        for hosting, _ in self._hosted.values():
            hosting.request_stop(str(self.error))
        wait([ended for _, ended in self._hosted.values()])
        for index, (_, ended) in self._hosted.items():
            if (error := ended.exception()) is not None:
                self._record_failure(index, error)

    def _raise_if_overruled(self, supervisors: Sequence[Worker]) -> None:
        """Raises Refused if an incompatible process came first, which this one could not see at its start."""
        if own := next((entry for entry in supervisors if entry.instance == self._instance), None):
            self._raise_if_incompatible([other for other in supervisors if _seniority(other) < _seniority(own)])

    def _read_node_state(self, cluster_version: str) -> None:
        if cluster_version == self._cluster_version:
            return
        status = self._client.status()
        self._minority = minority_size(status)
        if status["generation"] != self._generation:
            # The listing of a fresh agent may lack holders, and members that start together must see each other.
            self._node_id = status["node_id"]
            self._acts_at = time.monotonic() + PEER_DISCOVERY_SECONDS
            if is_joining(status):
                return
            self._generation = status["generation"]
        self._cluster_version = cluster_version

    def _fits(self) -> bool:
        """Returns True if this node meets the requirement, takes work, and has the resources of a slot free."""
        require = self._spec.require
        here = f'node.id="{self._node_id}"' + (f", ({require})" if require.strip() else "")
        # The requirement was accepted at the start, so a label that any node has got since must not have it refused.
        query = requests.build_query("find", requirement=here, labels=False, skip_unclear=True, **self._spec.demand)
        # The agent refuses a custom resource once the last node that had it is gone.
        with contextlib.suppress(BadArgument):
            return bool(self._client.call(*query)["nodes"])
        return False

    def _take(self, index: int) -> bool:
        """Starts to host a slot. Returns False if this node cannot."""
        epoch = self._core.next_epoch(time.time_ns() // 1_000_000, secrets.randbits(EPOCH_RANDOM_BITS))
        try:
            hosting = Hosting(
                self._client, self._spec, member=self._instance, node_id=self._node_id, index=index, epoch=epoch
            )
        except TryAgain, Unreachable:
            raise
        except ShoalError as error:
            # A node that is simply full has not failed. Its next offer says that it has no room.
            if not isinstance(error, NotReserved) or self._fits():
                self._record_failure(index, HostingFailed(f"the node has refused it: {error.message}"))
            return False
        ended = start_in_thread(THREAD_NAME, hosting.run)
        self._hosted[index] = hosting, ended
        ended.add_done_callback(lambda _: self._wake.set())
        return True

    def _record_failure(self, index: int, error: BaseException) -> None:
        self._core.record_failure(time.monotonic())
        # Publish only the type of the user's error, because its message may contain a secret.
        is_own = isinstance(error, HostingFailed)
        problem = " ".join(str(error).split()) if is_own else f"`run` has raised {type(error).__name__}"
        _log.error(
            "slot %d of the pool %s has failed: %s", index, self.name, problem, exc_info=None if is_own else error
        )
        text = f"slot {index}: {problem}".encode()[:_MAX_FAILURE_BYTES].decode(errors="ignore")
        self._last_failure = {FAILURE: text, FAILED_AT: int(time.time())}
