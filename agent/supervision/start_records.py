"""`StartRecords`: the claims and the job of each start. `core/start_origins` says what they are for."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from ..client.start_claims import StartClaims
from ..jobs.queue.process.start_lock import StartLock
from ..jobs.submitting import Job
from .core.start_origins import ClaimKey, Origins
from .core.values import WorkerClaim

# Limit of the closed starts that are remembered beyond one for each worker. Only recent ones still get a worker.
_SPARE_RECORDS = 32


@dataclass
class StartRecord:
    """One start. Its own thread fills the record."""

    number: int
    start_lock: StartLock = field(default_factory=StartLock)
    claims: StartClaims = field(default_factory=StartClaims)
    job: Job | None = None
    """The job that `start` has returned."""

    @property
    def claims_for_worker(self) -> bool:
        """True if `start` waits for its first claim, or has handed a claim over."""
        return self.claims.is_waiting or bool(self.claims.handed_over)


class StartRecords:
    """The starts of the service `name`. Several threads use them, so each loop runs over a copy."""

    def __init__(self, name: str, count: int) -> None:
        self._name = name
        self._open: dict[int, StartRecord] = {}
        """By number, the starts that have neither failed nor been withdrawn."""
        self._closed: deque[StartRecord] = deque(maxlen=count + _SPARE_RECORDS)
        """The latest other starts. A start that had its claim when it was withdrawn still gets a worker."""

    def begin(self, number: int) -> StartRecord:
        record = StartRecord(number)
        self._open[number] = record
        return record

    def withdraw(self, number: int) -> None:
        """Closes a start, and cancels it unless it has its claim."""
        if (record := self._open.pop(number, None)) is not None:
            self._closed.append(record)
            record.claims.is_withdrawn = True
            record.start_lock.release()

    def withdraw_all(self) -> None:
        for number in list(self._open):
            self.withdraw(number)

    def origins(self) -> Origins:
        """Returns the known claims. Call it after reading the view, so that it covers each listed worker."""
        start_of_claim: dict[ClaimKey, int] = {}
        identified: set[int] = set()
        granted: set[int] = set()
        presumed: set[int] = set()
        for record in self._all():
            job_claims = record.start_lock.job_claims()
            if self._name in job_claims.values():
                identified.add(record.number)
            elif record.claims_for_worker:
                identified.add(record.number)
                presumed.add(record.number)
            for claim_id in job_claims:
                start_of_claim[None, claim_id] = record.number
            for key in record.claims.granted:
                start_of_claim[key] = record.number
                granted.add(record.number)
        return Origins(start_of_claim, identified, granted, presumed)

    def handovers(self) -> dict[int, WorkerClaim]:
        """Returns the last claim that each open start has made for an actor to adopt."""
        return {
            number: WorkerClaim(claim["claim_id"], claim["node_id"], claim["name"])
            for number, record in self._open.copy().items()
            for claim in record.claims.handed_over
        }

    def job_or_latest(self, number: int | None) -> Job | None:
        """Returns the job of this start. If there is none, returns that of the latest start with a job."""
        jobs = {record.number: record.job for record in self._all() if record.job is not None}
        if number not in jobs:
            number = max(jobs, default=0)
        return jobs.get(number)

    def _all(self) -> list[StartRecord]:
        """Returns the open starts last, so that a claim id that is used again stands for the open start."""
        return [*self._closed.copy(), *self._open.copy().values()]
