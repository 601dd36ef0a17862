"""`ClaimCoordinator`: gets claims (leases on resources) for this agent's callers, and makes their requests idempotent.

The coordinator grants nothing itself: the node that owns the resources decides. The coordinator only remembers which
nodes hold its callers' claims.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import attrs
import trio

from ...placement.choose import Decision
from ...placement.claims.copies_on_node import CopiesOnNode
from ...placement.explain.feasibility import Verdict, overall_verdict
from ...placement.index.gpu_owners import is_gpu_handover_pending
from ...placement.nodes.node_record import NodeRecord
from ..cluster.view_uncertainty import STARTING_SECONDS
from ..errors import ShoalError, TryAgain
from ..node.claims.ledger import STOPPING_HINT
from ..protocol.frames import Answer
from ..protocol.id_conflicts import OTHER_CLAIM
from .burst import SearchBurst
from .cancelled_workers import CancelledWorkers, NeededCapacity
from .claim_lookup import call_nodes, is_claim_stopping, nodes_with_claims
from .eviction_advice import with_advice_to_wait
from .local_agent import RequestingAgent
from .node_client import CLEANUP_TIMEOUT_SECONDS, NodeClient, RunCall, StartTask
from .node_renewals import LeaseRenewalScheduler
from .pending_searches import PendingSearches
from .request import NodeRefusal, ReserveOutcome, ReserveRequest
from .search import ClaimSearch
from .signals import ClaimSignals
from .slow_drivers import SlowDriverWait, max_driver_wait_seconds
from .waiters import QueuedClaimRequest
from .waitlist import ProgressCallback, WaitingRequest, Waitlist

# Timeout in seconds for a request that does not wait for capacity. It is below the client's default timeout of 10 s, so
# that the client always gets an answer. A client that timed out would not know whether any node had granted a claim.
REQUEST_TIMEOUT_SECONDS = 9.0
# Size of the cache of granted requests that makes retries idempotent (a few MiB in total). A retry of a request that
# has dropped out of the cache may create a second claim on another node.
_MAX_REMEMBERED_GRANTS = 4096
# An agent that has just started may not know the other nodes yet. It delays requests by up to `_SETTLE_SECONDS` while
# it discovers them, and checks every `_POLL_SECONDS` whether it has finished.
_SETTLE_SECONDS = 3.0
_POLL_SECONDS = 0.05
# Seconds for which the agent remembers when a finished wait began. If a job is granted but then fails to start, it can
# request its resources again within this time, and keeps its old position in the wait queue.
_REMEMBER_WAIT_SECONDS = 180.0
# Minimum timeout in seconds for a request that is held up behind the searches of earlier, identical requests. It
# applies even if the caller asked for a shorter wait, so that there is time for one search.
_MIN_SEARCH_SECONDS = 1.0
# Timeout in seconds for telling a client that its request was cancelled. Only a client that has stopped reading from
# its connection takes this long.
_CANCEL_REPORT_TIMEOUT_SECONDS = 1.0


class WaitOptions(NamedTuple):
    """How long a request may wait for capacity.

    `waited_s` is the number of seconds that the caller has already waited in earlier requests. `tasks` is the number of
    tasks that the caller still has to start, including this one. It exceeds 1 for a job array.
    """

    seconds: float = 0.0
    waited_s: float = 0.0
    progress: ProgressCallback | None = None
    tasks: int = 1
    driver_seconds: float = 0.0
    """The extra seconds, beyond `REQUEST_TIMEOUT_SECONDS`, that the request may spend waiting for a slow GPU driver."""
    report_cancel: Callable[[], Awaitable[None]] | None = None
    """A callback that tells the client that its request was cancelled, without waiting for the request's cleanup."""


NO_WAIT = WaitOptions()


class _GrantRecord(NamedTuple):
    """An entry in the cache that makes requests idempotent: a retry of the request gets the same claims.

    It stores node ids instead of node records, because each node record takes tens of KiB.
    """

    amounts: Hashable
    claim_ids: list[str]
    parts: list[tuple[str, tuple[Any, ...]]]
    """One pair for each node that granted claims: the node's id, and the remaining fields of its `CopiesOnNode`."""


class ClaimCoordinator:
    """Gets claims for the callers of one agent.

    `run_call` makes an API call on this agent, and `start_task` runs a function in the background.
    """

    def __init__(self, agent: RequestingAgent, run_call: RunCall, start_task: StartTask) -> None:
        self._agent = agent
        self.node_client: NodeClient = NodeClient(agent, run_call, start_task)
        self.cancelled_workers: CancelledWorkers = CancelledWorkers(self.node_client)
        self.signals: ClaimSignals = ClaimSignals()
        self.waitlist: Waitlist = Waitlist(self.node_client, self.signals, self._could_ever_fit)
        self._pending_searches = PendingSearches(self.node_client)
        self._renewals: WeakValueDictionary[str, LeaseRenewalScheduler] = WeakValueDictionary()
        self._bursts: WeakValueDictionary[Hashable, SearchBurst] = WeakValueDictionary()
        """For each set of identical requests of one user, the object that keeps their searches in FIFO order."""
        self._ended_waits_by_uid: dict[int, deque[tuple[float, float]]] = {}
        """For each uid, the (start, end) times of that user's waits for capacity that have ended recently.

        The entries are in increasing order of both times, so the first entry is the wait that began earliest.
        """
        self._grants: dict[tuple[int, str], _GrantRecord] = {}
        """Recently granted claims, by uid and claim id, oldest first. They are used to answer repeated requests."""
        self._request_locks: WeakValueDictionary[tuple[int, str], trio.Lock] = WeakValueDictionary()
        """One lock for each uid and claim id, so that a repeated request waits until the original has finished."""
        self._cancel_reports: dict[tuple[int, str], Callable[[], Awaitable[None]] | None] = {}
        """For each running request, the callback that reports a cancellation to its client, by uid and claim id."""

    def renewals_for_node(self, node_id: str) -> LeaseRenewalScheduler:
        """Returns the object that sends all of this agent's lease renewals to a node, and creates it if needed."""
        if (renewals := self._renewals.get(node_id)) is None:
            renewals = self._renewals[node_id] = LeaseRenewalScheduler(self.node_client, node_id)
        return renewals

    def cancellable_requests(self) -> Iterator[WaitingRequest]:
        """Yields the requests that can be cancelled: those in the wait queue, and those that still search."""
        yield from self.waitlist.waiting_requests()
        yield from self._pending_searches.waiting_requests()

    def cancel(self, request: WaitingRequest) -> None:
        """Cancels a request that is in the wait queue, or that is still searching for free capacity."""
        if request.wait_group_id:
            self.waitlist.cancel(request)
        else:
            self._pending_searches.cancel(request)

    async def cancel_and_report(self, request: WaitingRequest) -> None:
        """Cancels a waiting request, and returns when the request's client has been told about the cancellation.

        Normally the client is told only after the request has left the nodes' wait queues, which can take seconds. If
        this agent crashed during that time, the client would resend the request, and the cancellation would be lost. So
        the client is told at once.
        """
        self.cancel(request)
        if (report := self._cancel_reports.get((request.caller.uid, request.claim_id))) is not None:
            with trio.move_on_after(_CANCEL_REPORT_TIMEOUT_SECONDS):
                await report()

    async def reserve(self, request: ReserveRequest, wait: WaitOptions = NO_WAIT) -> ReserveOutcome:
        """Returns the claims granted for a request, or the nodes' reasons for refusing it.

        Repeating a request with the same claim id returns the same claims.
        """
        if wait.seconds or not self.cancelled_workers.stopping_workers_of_user(request.caller):
            return await self._reserve_once(request, wait)

        # The user has just cancelled workers, which may still hold the resources that this request needs. So retry the
        # request each time that one of those workers stops.
        # Clear `since_round`, so that each retry fetches fresh data from the nodes instead of using cached answers.
        request = attrs.evolve(request, since_round=None)

        async def needed_capacity(outcome: ReserveOutcome) -> NeededCapacity | None:
            if outcome.claims or outcome.is_cancelled:
                return None
            idle_capacity = await ClaimSearch(self.node_client, request).capacity_if_idle()
            return NeededCapacity(idle_capacity, request.task.requirement, request.shape)

        outcome, blocking_workers = await self.cancelled_workers.retry_as_workers_stop(
            request.caller,
            lambda: self._reserve_once(request, wait),
            needed_capacity,
            REQUEST_TIMEOUT_SECONDS - CLEANUP_TIMEOUT_SECONDS,
        )
        # The search may have skipped a node that looked full only because a cancelled worker is still stopping there.
        # Add a refusal for that node, so that the caller learns the cause.
        node = self._agent.view.get(blocking_workers[0].claim["node_id"]) if blocking_workers else None
        if node is not None and all(refusal.node.node_id != node.node_id for refusal in outcome.refusals):
            return outcome._replace(refusals=(NodeRefusal(node, STOPPING_HINT), *outcome.refusals))
        return outcome

    async def _reserve_once(self, request: ReserveRequest, wait: WaitOptions) -> ReserveOutcome:
        """Makes one attempt to get the request's claims, waiting for capacity if allowed, and records the result."""
        key = (request.caller.uid, request.claim_id)
        arrived_at = trio.current_time()
        # Make a repeated request wait until the original request with the same claim id has finished.
        async with self._request_locks.setdefault(key, trio.Lock()):
            waiting_since = await self._determine_wait_start_time(request, arrived_at, wait)
            waiter = QueuedClaimRequest(request.claim_id, waiting_since, request.max_duration_s, wait.tasks)
            self._cancel_reports[key] = wait.report_cancel
            try:
                # Choose when the request's timeout starts. That is normally on arrival. But verifying an earlier wait
                # (`waited_s`) may have needed calls to other nodes, so in that case the timeout starts now.
                started_at = trio.current_time() if wait.waited_s else arrived_at
                outcome = await self._claim_free_capacity_or_join_wait_queue(request, wait, started_at, waiter)
            finally:
                del self._cancel_reports[key]
                if wait.seconds:
                    self._record_finished_wait(request.caller.uid, waiter.since)
            if outcome.claims:
                # Remember the grant, so that a repeat of the request gets the same claims. Forget the oldest grant if
                # there are too many.
                parts_by_node_id = [(part.node.node_id, part[1:]) for part in outcome.parts]
                self._grants[key] = _GrantRecord(request.amounts, request.claim_ids, parts_by_node_id)
                if len(self._grants) > _MAX_REMEMBERED_GRANTS:
                    del self._grants[next(iter(self._grants))]
            else:
                # Remember the id, so that a later lookup reports it as ended rather than unknown.
                self._agent.claims.outcomes.ended_ids.append(request.claim_id)
            return outcome

    async def check_group_fits(self, request: ReserveRequest) -> ReserveOutcome:
        """Does a dry run of a gang request, using gossiped data. Returns a refusal if only part of the gang would fit.

        A request for a single claim is not checked.
        """
        await self.wait_for_discovery()
        if request.copies > 1:
            return await ClaimSearch(self.node_client, request).check_group_fits()
        return ReserveOutcome()

    async def _determine_wait_start_time(self, request: ReserveRequest, arrived_at: float, wait: WaitOptions) -> float:
        """Returns the time at which the request began to wait, which decides its position in the wait queue.

        A caller that resends a request reports how long it has already waited (`wait.waited_s`). The caller could
        exaggerate to jump the queue, so the agent checks the report against its own records of that user's waits. An
        agent that has just restarted has no records, and trusts the caller.
        """
        if not wait.waited_s:
            return arrived_at

        # Give the caller no more credit than the oldest wait that this agent has seen from the same user.
        reported_start = arrived_at - wait.waited_s
        agent_uptime_s = self._agent.vitals_time()
        earliest_known_start = min(arrived_at, self._oldest_wait_start(request.caller.uid))
        verified_start = max(reported_start, earliest_known_start)
        began_after_agent_start = wait.waited_s < agent_uptime_s
        matches_records = verified_start < reported_start + _POLL_SECONDS
        has_just_started = agent_uptime_s <= 4 * STARTING_SECONDS
        if (began_after_agent_start and matches_records) or not has_just_started:
            return verified_start

        # The wait probably began before this agent restarted. A node may have granted the request just before the
        # restart, without the caller learning of it. Release any such claims.
        if (request.caller.uid, request.claim_id) not in self._grants:
            await self._release_undelivered_claims(request)
        return reported_start

    async def _claim_free_capacity_or_join_wait_queue(
        self, request: ReserveRequest, wait: WaitOptions, started_at: float, waiter: QueuedClaimRequest
    ) -> ReserveOutcome:
        """Searches for free capacity. If there is none and the request may wait, waits in the wait queue."""
        search = partial(self._search_within_concurrency_limit, request, wait, started_at, request)
        if (request.caller.uid, request.claim_id) in self._grants:
            outcome = await search()
        else:
            if wait.seconds:
                search = partial(self._search_for_free_nodes_before_queueing, request, wait, started_at, waiter)
            outcome = await self._pending_searches.run_cancellable_node_search(request, waiter, search)
        if outcome is None:
            waiter = attrs.evolve(waiter, deadline=started_at + wait.seconds)
            return await self.waitlist.wait_for_claims(request, waiter, wait.progress)
        if wait.seconds or outcome.claims or outcome.is_cancelled or outcome.is_infeasible:
            return outcome
        return await with_advice_to_wait(self.node_client, request, outcome)

    async def _search_for_free_nodes_before_queueing(
        self, request: ReserveRequest, wait: WaitOptions, started_at: float, waiter: QueuedClaimRequest
    ) -> ReserveOutcome | None:
        """Searches for free capacity for a request that may wait. Returns None if it must join the wait queue.

        A request skips the search while identical requests are in the wait queue, so that it cannot overtake them.
        """
        if request.copies == 1 and request.task.as_read().model is None:
            return await self._search_for_free_node_in_fifo_order(request, wait, started_at, waiter)
        if self.waitlist.has_identical_waiter(request):
            return None
        # Gang requests and requests to run a model search once before they join the wait queue. The search rejects a
        # gang that can never fit, and decides whether a model will run on GPUs or on CPUs.
        return await self._search_within_concurrency_limit(request, wait, started_at, request)

    async def _search_for_free_node_in_fifo_order(
        self, request: ReserveRequest, wait: WaitOptions, started_at: float, waiter: QueuedClaimRequest
    ) -> ReserveOutcome | None:
        """Tries to find a free node for a request, before the request resorts to the slower wait queue.

        A parameter sweep sends many identical requests at once. They search in parallel for speed, but are granted in
        FIFO order for fairness.

        Returns None if the request must join the wait queue.
        """
        # Get the object that keeps the searches of identical requests in FIFO order.
        burst = self._bursts.get(request.wait_group_key)
        if burst is None:
            burst = self._bursts[request.wait_group_key] = SearchBurst(self.node_client, self.waitlist)

        is_behind_identical_requests = burst.size or self.waitlist.has_identical_waiter(request)
        if not is_behind_identical_requests:
            # No request is ahead of this one. Let its search run to the end, even if the caller asked for a very short
            # wait.
            deadline = math.inf
        elif _must_queue_behind_identical_requests(request, wait):
            return None
        else:
            # Earlier requests can hold this request up, so it needs a deadline. Allow time for at least one search.
            gpu_driver_wait_s = max_driver_wait_seconds(self._agent.view, request.task.demand, wait.driver_seconds)
            deadline = started_at + max(wait.seconds, _MIN_SEARCH_SECONDS + gpu_driver_wait_s)

        async def search_once(request_to_search: ReserveRequest) -> ReserveOutcome | None:
            return await self._search_within_concurrency_limit(request, wait, trio.current_time(), request_to_search)

        return await burst.search_in_arrival_order(request, waiter.since, deadline, search_once)

    async def _search_within_concurrency_limit(
        self, request: ReserveRequest, wait: WaitOptions, started_at: float, request_to_search: ReserveRequest
    ) -> ReserveOutcome | None:
        """Searches for free capacity, as soon as the limit on the user's concurrent requests allows.

        Returns None if the request must join the wait queue. `request_to_search` is the same as `request`, except that
        it may exclude some nodes.
        """
        named_node_id = request.named_node[1] if request.named_node else ""
        user_queue = self.node_client.user_request_queue(request.caller, named_node_id)
        may_wait = bool(wait.seconds)
        async with user_queue.acquire_slot(waits=may_wait) as queued_s:
            # Do not count the time spent behind the user's other requests, and leave time to clean up after a timeout.
            deadline = started_at + queued_s + REQUEST_TIMEOUT_SECONDS - CLEANUP_TIMEOUT_SECONDS
            driver_wait = SlowDriverWait(deadline, wait.driver_seconds)
            outcome = await self._search_without_queueing(request_to_search, driver_wait, waits=may_wait)
        was_granted_before = (request.caller.uid, request.claim_id) in self._grants
        if outcome.claims or was_granted_before or not may_wait:
            return outcome
        # The request was refused, but may wait. Queue it, unless no node can ever fit it.
        if self.is_discovering_nodes or (not outcome.is_infeasible and await self._could_ever_fit(request)):
            return None
        return outcome

    async def _search_without_queueing(
        self, request: ReserveRequest, driver_wait: SlowDriverWait, *, waits: bool
    ) -> ReserveOutcome:
        """Searches for nodes that grant the request now, without joining any wait queue.

        An agent that has just started may not know any suitable node yet. In that case it waits until it has discovered
        the cluster, and searches again. That second search is skipped if the request can queue instead (`waits`).
        """
        search = ClaimSearch(self.node_client, request, driver_wait)
        key = (request.caller.uid, request.claim_id)
        outcome = await self._search_until_deadline(search, key, driver_wait)
        if not (outcome.claims or outcome.refusals or waits) and self.is_discovering_nodes:
            await self.wait_for_discovery()
            outcome = await self._search_until_deadline(search, key, driver_wait)
        return outcome

    def _oldest_wait_start(self, uid: int) -> float:
        """Returns the start time of the user's oldest wait that is still going on or has ended recently."""
        waits = self._recently_ended_waits_of_user(uid)
        return min(waits[0][0] if waits else math.inf, self.waitlist.oldest_wait_start(uid))

    def _recently_ended_waits_of_user(self, uid: int) -> deque[tuple[float, float]]:
        """Returns the (start, end) times of the user's recently ended waits for capacity, after dropping older ones."""
        waits = self._ended_waits_by_uid.setdefault(uid, deque())
        while waits and waits[0][1] < trio.current_time() - _REMEMBER_WAIT_SECONDS:
            waits.popleft()
        return waits

    def _record_finished_wait(self, uid: int, waiting_since: float) -> None:
        """Records that the user's wait for capacity, which began at `waiting_since`, has ended now."""
        waits = self._recently_ended_waits_of_user(uid)
        # Only the earliest start time is ever looked up. So drop the recorded waits that began at the same time as this
        # wait or later.
        while waits and waits[-1][0] >= waiting_since:
            waits.pop()
        waits.append((waiting_since, trio.current_time()))

    async def _release_undelivered_claims(self, request: ReserveRequest) -> None:
        """Releases claims that this agent got for the request before it restarted, but never delivered to the caller.

        Those claims would otherwise occupy the capacity for which the request is waiting.
        """
        await self.wait_for_discovery()
        replies = await call_nodes(
            self.node_client, nodes_with_claims(self.node_client), "claims", request.caller, claim_id=request.claim_id
        )
        # The field `holder` is the id of the agent through which a claim was requested.
        own_claim_keys = {(claim_id, self._agent.node_id, request.caller.uid) for claim_id in request.claim_ids}
        claims = (claim for answer in replies.answers for claim in answer["claims"] if not is_claim_stopping(claim))
        undelivered = [
            claim for claim in claims if (claim["claim_id"], claim["holder"], claim["uid"]) in own_claim_keys
        ]
        await self.node_client.release_claims(undelivered, request.caller)

    async def _search_until_deadline(
        self, search: ClaimSearch, uid_and_claim_id: tuple[int, str], driver_wait: SlowDriverWait
    ) -> ReserveOutcome:
        """Searches for nodes that grant the request, and returns a refusal if the request's deadline passes first.

        A client may resend a request that was already granted. The client then gets the same claims again, without a
        search.
        """
        with driver_wait.deadline_scope():
            return await self._fetch_existing_claims_for_retried_request(search, uid_and_claim_id) or await search.run()
        return search.refusal_outcome(gave_up=True)

    def granting_node_ids(self, uid: int, claim_id: str) -> list[str]:
        """Returns the ids of the nodes that last granted this claim id to the user through this agent."""
        granted = self._grants.get((uid, claim_id))
        return [node_id for node_id, _ in granted.parts] if granted else []

    async def _fetch_existing_claims_for_retried_request(
        self, search: ClaimSearch, uid_and_claim_id: tuple[int, str]
    ) -> ReserveOutcome | None:
        """Makes retries idempotent: returns the existing claims if a client resends a request that was already granted.

        A normal search might not find those claims, because they can make their nodes look full. So this method asks
        the nodes that granted the claims.

        Returns None if a normal search is needed: the claim id is new, or one of the earlier claims or nodes is gone.
        Returns a refusal if one of the nodes does not answer.
        """
        if uid_and_claim_id not in self._grants:
            return None
        earlier_grant = self._grants[uid_and_claim_id]
        uid, _ = uid_and_claim_id
        request = search.request
        parts = self._look_up_nodes_that_granted_request(earlier_grant)

        # 1. Check that the earlier claims still exist. Asking a node for a claim that has ended would create a new
        # claim there, even if the request now excludes that node.
        existing_ids: set[str] = set()
        for part in parts:
            node = part.node
            if node.state.is_gone:
                continue
            try:
                await self.node_client.releases.send_pending_releases(node.node_id, *earlier_grant.claim_ids)
                answer = await self.node_client.call_node(node.node_id, "claims", {}, request.caller)
            except ShoalError as error:
                return _build_refusal_for_failed_call(node, error)
            existing_ids |= self._active_claim_ids_of_local_user(answer["claims"], uid)
        if not existing_ids.issuperset(earlier_grant.claim_ids):
            del self._grants[uid_and_claim_id]
            return None

        # 2. Refuse to reuse the id of an existing claim for different resources.
        if request.amounts != earlier_grant.amounts:
            return ReserveOutcome(refusals=(NodeRefusal(parts[0].node, OTHER_CLAIM),))

        # 3. Request the same ids from the same nodes, which answer with the existing claims.
        claims = await search.acquire_claims(parts, is_repeat=True)
        return ReserveOutcome(claims, parts) if claims else search.refusal_outcome()

    def _look_up_nodes_that_granted_request(self, grant: _GrantRecord) -> tuple[CopiesOnNode, ...]:
        """Returns the nodes that granted a request, with their numbers of claims. Unknown nodes are left out."""
        view = self._agent.view
        return tuple(
            CopiesOnNode(node, *other_fields)
            for node_id, other_fields in grant.parts
            if (node := view.get(node_id)) is not None
        )

    def _active_claim_ids_of_local_user(self, claims: list[Answer], uid: int) -> set[str]:
        """Returns the ids of those claims that the user has requested through this agent, and that are not ending."""
        # The field `holder` is the id of the agent through which a claim was requested.
        return {
            claim["claim_id"]
            for claim in claims
            if not is_claim_stopping(claim) and (claim["holder"], claim["uid"]) == (self._agent.node_id, uid)
        }

    async def _could_ever_fit(self, request: ReserveRequest) -> bool:
        """Returns False if waiting is pointless, because no known node can ever fit the request."""
        search = ClaimSearch(self.node_client, request)
        if self.is_discovering_nodes:
            return True
        if await search.place_task(lambda decision, _: refusal_verdict(decision)) is not Verdict.INFEASIBLE:
            return True
        if request.is_named_node_outdated(self._agent.view):
            return True
        return is_gpu_handover_pending(self._agent.view, request.task, self._agent.now())

    @property
    def is_discovering_nodes(self) -> bool:
        """True while this agent has just started, and is still looking for its seed nodes or for its former peers."""
        if self._agent.vitals_time() > STARTING_SECONDS:
            return False
        status = self._agent.status()
        has_unreached_seeds = not status.get("joined") and bool(status.get("seeds"))
        return (
            has_unreached_seeds
            or bool(status.get("missed"))
            or any(node.capabilities is None and node.state.is_living for node in self._agent.view)
        )

    async def wait_for_discovery(self, is_enough: Callable[[], object] = bool, seconds: float = 0.0) -> None:
        """Gives an agent that has just started time to discover the other nodes. Ends early if `is_enough()` is true.

        This delay is needed because clients retry as soon as a restarted agent answers calls, and at that moment the
        agent does not know the cluster yet.
        """
        # Nearly all calls have nothing to wait for, and a timeout costs more than this test.
        if is_enough() or not self.is_discovering_nodes:
            return
        with trio.move_on_after(max(seconds, _SETTLE_SECONDS)):
            while not is_enough() and self.is_discovering_nodes:  # noqa: ASYNC110 - `is_discovering_nodes` has no event
                await trio.sleep(_POLL_SECONDS)


def _build_refusal_for_failed_call(node: NodeRecord, error: ShoalError) -> ReserveOutcome:
    silent_names = (node.name,) if isinstance(error, TryAgain) else ()
    return ReserveOutcome(refusals=(NodeRefusal(node, error.message),), silent=silent_names, gave_up=True)


def refusal_verdict(decision: Decision) -> Verdict:
    """Classifies why a request got no claims, for example because the nodes are busy or because it can never fit.

    `decision` is based on gossip, and may say that the request fits on some node. That node must then have refused the
    request, so the result in that case is BUSY.
    """
    filtered = decision.filtered
    verdict = overall_verdict(decision.chosen, filtered.eligible, filtered.excluded, decision.situation)
    return Verdict.BUSY if verdict is Verdict.FITS else verdict


def _must_queue_behind_identical_requests(request: ReserveRequest, wait: WaitOptions) -> bool:
    """Returns True if a request that arrives after identical requests must queue, and not search in parallel.

    This applies to three kinds of request:

    - A request that has waited before. Only the wait queue counts that time towards its position.
    - A request for a job array. Only the wait queue keeps a place for the array's next task.
    - A request for a worker. A parallel search may release its claim to let an older request go first, and the node
      would count that release as a failure of the worker.
    """
    return bool(wait.waited_s) or wait.tasks > 1 or "worker" in request.terms
