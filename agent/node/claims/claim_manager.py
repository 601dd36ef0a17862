"""Grants, renews and ends the claims on this node, and serves the node's wait queue.

The modules `ledger` (the table of active claims), `accounting` and `wait_queue` make the decisions, and do no I/O. This
module supplies them with measurements and the current time, and carries their decisions out. It stores
through `claim_writes` and `store`, gossips and notifies through `announcer`, and logs through `outcomes`.

A claim's *holder* is the node that requested the claim, and its *fence* is its fencing token. A *ticket* is an entry in
the wait queue. A *worker* is a long-running server that runs under a claim.

`daemon/parts` starts the background task `ClaimManager.run`. The API handlers in `api/calls` call the other methods.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import trio

from ....capabilities.record.record import NodeCapabilities
from ....placement.nodes.runtimes import Runtime
from ...errors import StateUnusable
from ...protocol import claim_marks
from ...protocol.claim_terms import LONGEST_TTL_SECONDS
from ...protocol.evictions import EvictionRule
from ...protocol.worker_labels import HEALTH
from ..clock import Clock
from ..gpu_owner.machine_share import SharedMachineUsage
from ..gpus import GpuDevice
from ..state.directory import StateDirectory
from .accounting import CapacitySettings, NodeMeasurement, ResourceAccounting
from .announcer import ClaimAnnouncer
from .attempts import ForwardedRequestTracker
from .claim import Claim, ClaimDenied, ClaimRequest, hash_secret
from .claim_writes import ClaimWrites, LeaseRenewal
from .gpu_idleness import GpuIdleTracker
from .ledger import ClaimLedger
from .outcomes import ClaimOutcomes
from .permanent_workers import PermanentWorkersFile
from .queue_messages import TicketStatus, WaitGroupSummary
from .shutdown import MachineShutdown
from .store import GRANT_PAUSE_SECONDS, ClaimStore, StoredClaims
from .usage_meter import UsageMeter
from .wait_queue import REPLAN_SECONDS, TicketKey, WaitQueue, ticket_key

# The maximum seconds between two checks for expired claims. The system clock can jump forward while the checking task
# sleeps, and this limit bounds how late an expiry is then noticed.
_MAX_CHECK_INTERVAL_SECONDS = 5.0
# The number of recently ended claims whose ids are stored on disk. With these ids, a restarted agent can recognise that
# a client is retrying the release of a claim that has already ended.
_MAX_STORED_ENDED_IDS = 32
# The polling interval for a job whose lease is no longer being renewed. The agent checks this often whether the job
# still has live processes. While it has, its claim is kept, up to the time limit.
_SURVIVING_JOB_CHECK_SECONDS = 0.5


class MeasurementSource(Protocol):
    """The interface through which the claim manager reads this node's hardware measurements."""

    @property
    def record(self) -> NodeCapabilities: ...
    @property
    def gpus(self) -> Sequence[GpuDevice]: ...
    def available_memory_mb(self) -> int | None: ...
    def gpu_is_gone(self, identity: str) -> bool: ...
    async def measure_gpus(self) -> None: ...


class ClaimManager:
    """Grants, renews and ends the claims (leases on resources) of this node."""

    def __init__(
        self,
        state: StateDirectory | None,
        clock: Clock,
        machine: MeasurementSource,
        settings: CapacitySettings | None = None,
        *,
        by_name: bool = False,
    ) -> None:
        """Loads the claims that the agent's previous run has stored in `state`, and sets up the wait queue.

        If `by_name` is set, fair-share scheduling identifies users by name instead of by uid and node.
        """
        # Load the stored claims, and create the resource accounting and the wait queue.
        self._clock = clock
        self._machine = machine
        self._store = ClaimStore(state, clock, self._collect_state_to_store)
        stored = self._store.load()
        self.ledger: ClaimLedger = stored.ledger
        self.accounting: ResourceAccounting = ResourceAccounting(
            settings or CapacitySettings(), stored.unclaimed_use_mb
        )
        self.wait_queue: WaitQueue = WaitQueue(self.ledger, self.accounting, by_name=by_name)
        self._permanent_workers = PermanentWorkersFile(state, clock)
        # After a reboot, reserve GPUs for the workers that were running before, so that they can start again. Skip this
        # if any claims were loaded: a reboot discards all claims, so then only the agent has restarted.
        if not len(self.ledger):
            self.wait_queue.services.keep_resources_after_reboot(self._permanent_workers.before_reboot, clock.unix())

        # Set up the status data that other parts of the agent read or update.
        self.outcomes: ClaimOutcomes = ClaimOutcomes(self.ledger, stored.ended_ids)
        self.announcer: ClaimAnnouncer = ClaimAnnouncer(self.accounting, self.wait_queue)
        self.paused_until: float = stored.paused_until
        """The time until which this node grants no claims.

        A pause follows the loss of the claims file, because the jobs of the lost claims may still be running.
        """
        self.shutdown: MachineShutdown = MachineShutdown()
        self._started_at = clock.unix()
        self.idleness: GpuIdleTracker = self.wait_queue.preemption.idleness
        self.usage_meter: UsageMeter = UsageMeter(state, clock, self.ledger)
        self.machine_share: SharedMachineUsage = SharedMachineUsage()
        """The resources that other agents on this machine have granted or reserved."""
        self.refresh_machine_share: Callable[[], Awaitable[None]] | None = None
        """A callback that asks the other agents on this machine which resources they have granted.

        It is None until another agent has been found on this machine.
        """

        self._attempts = ForwardedRequestTracker()
        self._writes = ClaimWrites(self._store, self.ledger, self.outcomes.record_grant, self._handle_rollback)
        self._sleep_scope = trio.CancelScope()
        """The cancel scope in which the background task sleeps. Setting an earlier deadline wakes the task sooner."""

    @property
    def claimed_mb(self) -> int:
        """The total main memory of all active claims, in MiB."""
        return self.ledger.claimed_mb

    async def grant_claims(
        self, requests: Sequence[ClaimRequest], refusal_reason: Callable[[], str] = str
    ) -> list[Claim]:
        """Grants all of one caller's `requests`, or none of them, and saves the claims to disk.

        The call is idempotent: a retried request gets its existing claim. `refusal_reason` is a callback that returns
        why the node does not accept this work, or "" if the node accepts the work.

        Raises:
            ClaimDenied: the claims cannot be granted.
            StateUnusable: the claims cannot be stored, so they are not granted.
        """
        # Find out what is free right now: measure the GPUs if the request needs any, and ask any other agents on this
        # machine which resources they have granted.
        first_request = requests[0]
        if first_request.demand.gpu_count:
            await self._machine.measure_gpus()
        if self.refresh_machine_share is not None:
            await self.refresh_machine_share()
        self.refresh()

        # If this call is a retry, some of its claims may exist already. Reuse those claims, and grant the others.
        try:
            self._attempts.check_not_withdrawn(first_request.attempt)
            existing_claims = [self.ledger.find_existing_claim(request) for request in requests]
            new_requests = [request for request, claim in zip(requests, existing_claims, strict=True) if not claim]
            new_claims = self._grant_new_claims(new_requests, refusal_reason)
        except ClaimDenied as denial:
            self.outcomes.record_denial(first_request, str(denial))
            raise

        # Merge the existing and the new claims in the order of the requests, and save them before responding.
        claims = [existing or new_claims.pop(0) for existing in existing_claims]
        for claim in claims:
            self._attempts.record_claim_reuse(claim, first_request.attempt)
        self._recompute_and_gossip_resource_usage(self.accounting.measurement, self.now())
        self._schedule_background_task_wakeup()
        await self._writes.store_or_roll_back(claims, existing_claims)

        # On a retry, a reused claim may have ended during the disk write. If so, start over, so that the caller does
        # not get a claim that has ended.
        if any(existing is not None and not self.ledger.is_active(existing) for existing in existing_claims):
            return await self.grant_claims(requests, refusal_reason)
        return claims

    def _grant_new_claims(self, requests: Sequence[ClaimRequest], refusal_reason: Callable[[], str]) -> list[Claim]:
        """Creates a claim in memory for each request. Raises ClaimDenied unless all requests can be granted."""
        if not requests:
            return []
        if reason := refusal_reason():
            raise ClaimDenied(reason)
        try:
            claims = self.wait_queue.grant(requests, self.now())
        except ClaimDenied:
            # Even a denied request renews its wait queue entry, which can change the queue's order. So recompute who is
            # served next.
            self._reschedule_wait_queue_and_notify_agents(self.now())
            raise
        for claim in claims:
            self._attempts.record_grant(claim, requests[0].attempt)
        return claims

    async def renew(self, claim_id: str, ttl: float | None, max_ttl: float = LONGEST_TTL_SECONDS) -> Claim | None:
        """Extends a claim's lease and saves the change. Returns the renewed claim, or None if the claim has ended.

        If `ttl` is None, the claim's stored TTL is used, capped at `max_ttl`.
        """
        return (await self.renew_all([LeaseRenewal(claim_id, ttl, max_ttl)]))[0]

    async def renew_all(self, renewals: Sequence[LeaseRenewal]) -> list[Claim | None]:
        """Extends the leases of several claims, with a single write to disk.

        Returns one item for each renewal: the renewed claim, or None if the claim has already ended.

        Raises:
            StateUnusable: a renewal asks for a longer TTL than the stored one, and cannot be stored.
        """
        # End the expired claims first, so that a late renewal cannot revive a claim.
        now = self.now()
        if self._end_expired_or_lost_claims(now):
            self.refresh()

        old_claims = [claim for renewal in renewals if (claim := self.ledger.get(renewal.claim_id)) is not None]
        asks_for_longer_ttl = self._writes.record_ttl_changes(renewals)
        results = [self.ledger.renew(claim_id, ttl, now, max_ttl) for claim_id, ttl, max_ttl in renewals]
        renewed_claims = [claim for claim in results if claim is not None]
        if renewed_claims:
            for renewed in renewed_claims:
                self._attempts.record_claim_reuse(renewed)
            # A tentative claim (`is_held`) starts to count towards its user's fair share when its first renewal
            # confirms it. That can change the order of the wait queue, so recompute the queue and the node's usage.
            if any(old.is_held for old in old_claims):
                self.refresh()
            self._schedule_background_task_wakeup()
            await self._writes.store_or_roll_back(renewed_claims, old_claims, must_be_stored=asks_for_longer_ttl)
        return results

    def adopt(self, claim_id: str, secret: str, uid: int) -> None:
        """Lets the local user `uid` take over renewing a claim.

        Does nothing if the claim has ended, if `secret` is wrong, or if the claim has already been taken over.
        """
        claim = self.ledger.get(claim_id)
        if claim is not None and claim.adopted_by is None and hmac.compare_digest(claim.handover, hash_secret(secret)):
            self.ledger.adopt(claim, uid)

    def record_published_worker(self, claim: Claim, worker: Runtime, *, is_ready: bool) -> None:
        """Records the name, health and readiness of the `worker` (a long-running server) that runs under `claim`."""
        if is_ready or HEALTH in worker.labels:
            self.wait_queue.services.record_health(claim, is_healthy=is_ready)
        if self.ledger.record_worker(claim, worker.name, self.now() if is_ready else None):
            self._store.append_changes_if_disk_is_fast()
            self.refresh()

    def extend_if_job_running(self, claim: Claim) -> bool:
        """Briefly extends a job's lease if any process of the job is still alive. Returns True if it was extended.

        A monitoring process normally renews each job's lease. If that process is killed, the lease expires, although
        daemonised children of the job may still be using the GPUs. The extension keeps those GPUs from being granted to
        other work.
        """
        if claim.adopted_by is None or not any(claim_marks.find_pids_of_claim(claim.claim_id, claim.adopted_by)):
            return False
        self.ledger.set_lease_expiry(claim, self.now() + _SURVIVING_JOB_CHECK_SECONDS)
        self._schedule_background_task_wakeup()
        return True

    def has_orphaned_jobs(self, socket: str) -> bool:
        """Returns True if the agent has lost its claims in a restart, while their jobs are still running.

        Such orphaned jobs may still be using resources, so the node grants no claims while the result is True. A job's
        monitoring process normally notices the loss and kills the job, but that process may be suspended or dead.

        The check applies only for `GRANT_PAUSE_SECONDS` after the start, so that the node is not blocked forever.

        `socket` is the path of this agent's socket, which identifies the agent's jobs.
        """
        has_just_started_without_claims = (
            not len(self.ledger)
            and not self.outcomes.counts["granted"]
            and self.now() < self._started_at + GRANT_PAUSE_SECONDS
        )
        return has_just_started_without_claims and bool(socket) and any(claim_marks.find_job_pids_of_agent(socket))

    async def cancel(self, claim: Claim, reason: str = "was cancelled", rule: EvictionRule | None = None) -> None:
        """Cancels a claim and notifies the node that requested it. With `rule`, this is an eviction.

        The claim's work gets its grace period to stop. If that is 0, the claim is released at once.
        """
        if rule is not None:
            # An eviction must not turn a cancellation, which is final, into another attempt.
            if claim.is_cancelled:
                return
            self.outcomes.record_eviction(rule, self.wait_queue.preemption.lost_gpu_seconds(claim, rule, self.now()))
        if claim.grace_seconds_for(rule):
            self.cancel_with_grace_period(claim, reason, rule)
            self.refresh()
            await self._store.write_or_log_error()
        else:
            # Mark the claim as cancelled before releasing it. Otherwise, a worker that runs under the claim would be
            # recorded as having failed.
            cancelled = self.ledger.cancel(claim, self.now(), rule=rule)
            if claim.eviction:  # The keeper must not be told of that eviction, or the task would wait again.
                self.outcomes.record_cancellation(cancelled, reason)
            await self.release(claim.claim_id, reason)
            self.announcer.notify_requesting_node(claim.holder, claim.claim_id)

    def cancel_with_grace_period(self, claim: Claim, reason: str, rule: EvictionRule | None = None) -> None:
        """Cancels a claim, but gives its work time to stop before the claim ends.

        The caller must call `refresh` afterwards.
        """
        cancelled = self.ledger.cancel(claim, self.now(), reason, rule)
        self.outcomes.record_cancellation(cancelled, reason)
        self._announce_claim_stopping(cancelled)

    def _announce_claim_stopping(self, claim: Claim) -> None:
        self.announcer.on_claim_ending(claim.claim_id)
        self.announcer.notify_requesting_node(claim.holder, claim.claim_id)
        # A client that supports a graceful stop treats the stop request as the loss of its claim. Report the loss now,
        # before the claim ends, so that all other clients that watch the claim see the same state.
        if claim.is_graceful:
            self.announcer.report_lost_claim_once(claim.claim_id, claim.fence)
        self._store.append_changes_if_disk_is_fast()
        self._schedule_background_task_wakeup()

    async def extend_time_limit(self, extended_claim: Claim) -> None:
        """Extends a claim's time limit. `extended_claim` is a copy of the claim with the new limit.

        Raises:
            StateUnusable: the new limit cannot be stored, so the old limit stays.
        """
        old_claim = self.ledger.get(extended_claim.claim_id) or extended_claim
        self.ledger.put(extended_claim)
        try:
            await self._store.write()
        except StateUnusable:
            self.ledger.take_back_time(extended_claim, (extended_claim.time_s or 0) - (old_claim.time_s or 0))
            raise
        finally:
            self._schedule_background_task_wakeup()
            self.refresh()
        self.outcomes.record_extension(extended_claim)
        self.announcer.notify_requesting_node(extended_claim.holder, extended_claim.claim_id)

    async def release(self, claim_id: str, reason: str = "") -> Claim | None:
        """Ends a claim and returns it, or returns None if there is no such claim.

        If the change cannot be written to disk, no error is raised and the write is retried later.
        """
        claim = self.ledger.release(claim_id)
        if claim is not None:
            self._record_claim_end(claim, "released", reason)
            self._store.mark_dirty()
            self._schedule_background_task_wakeup()
            try:
                # Measure the GPUs again. The last measurement still includes the memory of the released claim, which
                # would now be counted as memory in use without a claim.
                if claim.gpus:
                    await self._machine.measure_gpus()
            finally:
                self.refresh()
            await self._store.write_or_log_error()
        return claim

    async def withdraw_forwarded_request(self, claim_id: str, attempt: str) -> Claim | None:
        """Withdraws the claim request that another agent has forwarded to this node under the id `attempt`.

        The withdrawal works even if the request has not arrived yet. Returns the claim if the withdrawal ended it, and
        None otherwise.
        """
        return await self.release(claim_id) if self._attempts.withdraw(self.ledger.get(claim_id), attempt) else None

    async def measure_and_refresh(self) -> None:
        """Measures the GPUs, fetches the grants of other agents on this machine, and updates the resource usage."""
        await self._machine.measure_gpus()
        if self.refresh_machine_share is not None:
            await self.refresh_machine_share()
        self.refresh()

    def put_ticket(self, request: ClaimRequest, summary: WaitGroupSummary) -> TicketStatus:
        """Adds the request to the wait queue, or renews its entry there, and returns the entry's status.

        Raises ClaimDenied if the caller has already withdrawn this request.
        """
        self._attempts.check_not_withdrawn(request.attempt)
        if self.wait_queue.put_ticket(request, summary, self.now()):
            self._schedule_background_task_wakeup()
            self.refresh(ticket_key(request))
        return self.wait_queue.ticket_status(request, summary, self.now())

    def remove_ticket(self, request: ClaimRequest, *, is_final: bool) -> None:
        """Removes the request's entry from the wait queue.

        If `is_final` is set, the request is also marked as withdrawn, so that a delayed message cannot add the entry
        again.
        """
        if is_final and request.attempt:
            self._attempts.withdraw(None, request.attempt)
        if self.wait_queue.remove_ticket(ticket_key(request), request.attempt):
            self.refresh()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Runs the periodic checks, until cancelled.

        Each check ends expired claims, evicts the work whose resources are needed, stops idle on-demand workers, and
        writes unsaved changes to disk.
        """
        while True:
            # Sleep until the scope's deadline, which other methods make earlier when a check is needed sooner.
            self._sleep_scope = trio.CancelScope()
            self._schedule_background_task_wakeup()
            with self._sleep_scope:
                await trio.sleep_forever()

            # If requests are waiting, check whether resources have become free: measure the GPUs, and ask any other
            # agents on this machine what they have granted.
            if any(ticket.request.demand.gpu_count for ticket in self.wait_queue):
                await self._machine.measure_gpus()
            if self.wait_queue and self.machine_share.granted and self.refresh_machine_share is not None:
                await self.refresh_machine_share()
            self.refresh()

            for claim, reason, rule in self.wait_queue.claims_to_stop(self.now()):
                # Look the claim up again, because it may have changed or ended while the previous one was being
                # cancelled.
                current_claim = self.ledger.get(claim.claim_id)
                if current_claim is not None and current_claim.fence == claim.fence:
                    await self.cancel(current_claim, reason, rule)

            await self._store.write_snapshot_if_due()
            await self._permanent_workers.save_if_changed(self.wait_queue.services.permanent_gpu_workers())

    def _schedule_background_task_wakeup(self) -> None:
        """Sets the time at which the background task next wakes up, unless it is already due to wake sooner."""
        # Let the task sleep indefinitely if there are no claims, no waiting requests, and nothing to save or update.
        queue_needs_polling = self.wait_queue or self.wait_queue.services.needs_periodic_update
        has_something_to_check = (
            len(self.ledger)
            or self._permanent_workers
            or queue_needs_polling
            or self._store.is_snapshot_outdated
            or self.accounting.next_update_at < math.inf
        )
        if not has_something_to_check:
            return

        # Wake up at the next deadline of a claim or a worker, or after the polling interval if that is sooner.
        seconds_until_due = min(self.ledger.next_action_at, self.announcer.next_replacement_at) - self.now()
        if self.wait_queue.claims_to_stop(self.now()):
            seconds_until_due = 0.0
        polling_interval = REPLAN_SECONDS if queue_needs_polling else _MAX_CHECK_INTERVAL_SECONDS
        deadline = trio.current_time() + min(polling_interval, max(0.0, seconds_until_due))
        if deadline < self._sleep_scope.deadline:  # noqa: PLR1730 - setting a deadline costs time, even if it is unchanged
            self._sleep_scope.deadline = deadline

    def close(self) -> None:
        self._store.close()
        self.usage_meter.close()

    def refresh(self, requesting_ticket_key: TicketKey | None = None) -> None:
        """Ends expired claims, recomputes the free resources, and notifies the waiting requests that can now be served.

        `requesting_ticket_key` is the wait queue entry whose agent is calling us right now, if any. That agent gets the
        update in its response, so it is not notified.
        """
        now = self.now()
        machine = self._machine
        self._end_expired_or_lost_claims(now)
        self.idleness.observe(machine.gpus, now)
        measurement = NodeMeasurement(machine.record, machine.available_memory_mb(), machine.gpus, self.machine_share)
        self._recompute_and_gossip_resource_usage(measurement, now, requesting_ticket_key)

    def sample_gpu_use(self) -> None:
        """Counts a new measurement of the GPUs towards each claim's use, and tells who has outgrown a share."""
        if not self.ledger.claims_by_gpu:
            return
        accounting = self.accounting
        for claim in accounting.gpu_use.sample(
            accounting.measurement.devices, accounting.attribution.owners, self.now()
        ):
            self.announcer.notify_requesting_node(claim.holder, claim.claim_id)

    def _end_expired_or_lost_claims(self, now: float) -> bool:
        """Ends the claims that have expired or whose GPU has disappeared. Returns True if any claim has changed."""
        ledger = self.ledger
        revision_before = ledger.revision

        while (claim := ledger.first_due_claim(now)) is not None:
            self._enforce_claim_deadline(claim, now)

        # Find the claimed GPUs that have disappeared. Claims stored by shoal 0.1 name a GPU by its index instead of its
        # id (a string), and are not checked.
        lost_gpus = [gpu for gpu in ledger.claims_by_gpu if isinstance(gpu, str) and self._machine.gpu_is_gone(gpu)]
        for gpu_id in lost_gpus:
            self._end_claims_on_lost_gpu(gpu_id)
        return ledger.revision != revision_before

    def _enforce_claim_deadline(self, claim: Claim, now: float) -> None:
        """Acts on a claim that has reached a deadline, so that its resources are freed once that is safe.

        - If the time limit is reached and a grace period remains, the claim's work is asked to stop.
        - If the lease has expired while the claim's job is still running, the lease is extended.
        - In all other cases, the claim ends.
        """
        is_in_grace_period = claim.ends_at > now
        if is_in_grace_period:
            self._announce_claim_stopping(self.ledger.mark_time_limit_reached(claim))
            return

        has_lease_expired = claim.expires_at <= now
        if has_lease_expired and self.extend_if_job_running(claim):
            return

        self.ledger.release(claim.claim_id)
        self._record_and_announce_lost_claim(claim, "expired")

    def _end_claims_on_lost_gpu(self, gpu_id: str) -> None:
        for claim in list(self.ledger.claims_by_gpu.get(gpu_id, {}).values()):
            self.ledger.release(claim.claim_id)
            self._record_and_announce_lost_claim(claim, "lost")

    def _recompute_and_gossip_resource_usage(
        self, measurement: NodeMeasurement, now: float, entry_not_to_notify: TicketKey | None = None
    ) -> None:
        """Recomputes which resources are free and who gets them, and gossips any significant change in usage.

        `entry_not_to_notify` is the wait queue entry whose agent is calling us right now. That agent gets the update in
        its response.
        """
        was_recomputed = self.accounting.update(self.ledger, measurement, now)
        self.usage_meter.schedule_save()
        self._reschedule_wait_queue_and_notify_agents(now, entry_not_to_notify)
        self.announcer.report_workers_to_replace(now)

        # Set a timer if a timeout is pending, such as a worker's idle timeout, because no event announces its expiry.
        has_deadline = min(self.accounting.next_update_at, self.announcer.next_replacement_at) < math.inf
        if has_deadline or self.wait_queue.services.needs_periodic_update:
            self._schedule_background_task_wakeup()

        self.announcer.gossip_usage_if_changed(was_recomputed=was_recomputed)

    def _reschedule_wait_queue_and_notify_agents(
        self, now: float, entry_not_to_notify: TicketKey | None = None
    ) -> None:
        """Recomputes which waiting requests can be granted, and notifies the agents that sent those requests.

        An agent is also notified if its gang request has become blocked by a competing request.
        """
        for holder, _, ticket in self.wait_queue.update(now, entry_not_to_notify):
            self.announcer.notify_requesting_node(holder, ticket)

    def _record_and_announce_lost_claim(self, claim: Claim, outcome: str) -> None:
        self._record_claim_end(claim, outcome, claim.end_reason(self.now()))
        self._store.append_changes_if_disk_is_fast()
        self._schedule_background_task_wakeup()
        self.announcer.report_lost_claim_once(claim.claim_id, claim.fence)
        self.announcer.notify_requesting_node(claim.holder, claim.claim_id)

    def _record_claim_end(self, claim: Claim, outcome: str, reason: str) -> None:
        self.outcomes.record_end(claim, outcome, reason, self.now())
        self.usage_meter.charge_ended_claim(claim)
        self._writes.forget(claim)
        self.announcer.on_claim_ending(claim.claim_id)

    def _handle_rollback(self) -> None:
        self._schedule_background_task_wakeup()
        self.refresh()

    def now(self) -> float:
        """Returns the current Unix time, from the clock that is used for claims and the wait queue."""
        return self._clock.unix()

    def _collect_state_to_store(self) -> StoredClaims:
        return StoredClaims(
            self.ledger,
            self.accounting.unclaimed_use_mb,
            list(self.outcomes.ended_ids)[-_MAX_STORED_ENDED_IDS:],
            self.paused_until,
        )
