"""Remembers the claims and the job of each start (an attempt to launch a worker), so that workers can be matched to it.

`core/start_origins.py` explains the matching.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from ..client.start_claims import WorkerLaunchClaimTracker
from ..jobs.queue.process.start_lock import StartLock
from ..jobs.submitting import Job
from .core.start_origins import ClaimKey, StartOrigins
from .core.values import WorkerClaim

# Number of finished worker launches to remember, in addition to one per wanted worker. A cancelled launch can still
# produce a worker, but only if it is recent.
_EXTRA_CLOSED_RECORDS = 32


@dataclass
class StartRecord:
    """The claims and the job of one attempt to launch a worker. The thread that runs the attempt fills them in."""

    number: int
    start_lock: StartLock = field(default_factory=StartLock)
    claims: WorkerLaunchClaimTracker = field(default_factory=WorkerLaunchClaimTracker)
    job: Job | None = None
    """The job that runs the worker, if the start function has returned one."""

    @property
    def is_claiming_for_worker(self) -> bool:
        """True if the launch is waiting for its first reservation of resources, or has passed one to an actor."""
        return self.claims.is_waiting or bool(self.claims.handed_over)


class StartRecords:
    """Keeps a record of each pending or recent attempt to launch a worker of one service.

    Several threads use the records, so every loop iterates over a copy.
    """

    def __init__(self, name: str, count: int) -> None:
        self._name = name
        self._pending: dict[int, StartRecord] = {}
        """The worker launches that are still in progress, by number."""
        self._closed: deque[StartRecord] = deque(maxlen=count + _EXTRA_CLOSED_RECORDS)
        """The latest launches that have succeeded, failed or been cancelled. A cancelled one may still yield a worker.
        """

    def add_pending(self, start_number: int) -> StartRecord:
        record = StartRecord(start_number)
        self._pending[start_number] = record
        return record

    def withdraw(self, start_number: int) -> None:
        """Marks a worker launch as finished, and cancels its request for resources if that is still waiting."""
        if (record := self._pending.pop(start_number, None)) is not None:
            self._closed.append(record)
            record.claims.is_withdrawn = True
            record.start_lock.release()

    def withdraw_all(self) -> None:
        for number in list(self._pending):
            self.withdraw(number)

    def map_claims_to_launches(self) -> StartOrigins:
        """Returns which worker launch (start) made each resource claim.

        The reconciler uses this to tell which launch a newly listed worker came from. Call this method after reading
        the list of workers, so that the result covers the claim of every listed worker.
        """
        start_number_by_claim: dict[ClaimKey, int] = {}
        with_recognisable_worker: set[int] = set()
        with_uncertain_claim: set[int] = set()
        with_direct_claim: set[int] = set()
        for record in self._all_records():
            # Decide whether the launch's worker can be recognised by its claim.
            service_by_job_claim = record.start_lock.job_claims()
            if self._name in service_by_job_claim.values():
                # The launch has submitted a job that publishes this service, so that job's claim is the worker's.
                with_recognisable_worker.add(record.number)
            elif record.is_claiming_for_worker:
                # The launch reserves resources directly. They are probably for the worker, but could be for another
                # process, such as a cache.
                with_recognisable_worker.add(record.number)
                with_uncertain_claim.add(record.number)

            # Index the launch's claims. A job's claim id is unique in the cluster, so its key needs no node id.
            for claim_id in service_by_job_claim:
                start_number_by_claim[None, claim_id] = record.number
            for node_and_claim_id in record.claims.granted:
                start_number_by_claim[node_and_claim_id] = record.number
                with_direct_claim.add(record.number)
        return StartOrigins(
            start_number_by_claim,
            identified_starts=with_recognisable_worker,
            granted_starts=with_direct_claim,
            presumed_starts=with_uncertain_claim,
        )

    def claims_of_loading_actors(self) -> dict[int, WorkerClaim]:
        """Returns the latest resource claim that each pending launch has passed to an actor, by launch number."""
        return {
            number: WorkerClaim(claim["claim_id"], claim["node_id"], claim["name"])
            for number, record in self._pending.copy().items()
            for claim in record.claims.handed_over
        }

    def job_of_launch_or_newest_job(self, start_number: int | None) -> Job | None:
        """Returns the job that the given worker launch has submitted, or else the job of the newest launch with one."""
        jobs = {record.number: record.job for record in self._all_records() if record.job is not None}
        if start_number not in jobs:
            start_number = max(jobs, default=0)
        return jobs.get(start_number)

    def _all_records(self) -> list[StartRecord]:
        """Returns the records of all worker launches: first the finished ones, then the pending ones.

        The order matters if two launches use the same claim id: the pending launch must win.
        """
        return [*self._closed.copy(), *self._pending.copy().values()]
