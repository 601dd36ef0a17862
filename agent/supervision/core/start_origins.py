"""`StartOrigins`: tells from a worker's claim which start the worker came from.

Order and node cannot tell that: starts overtake each other, and workers return from a partition or come from another
supervisor. An *identified* start is one whose worker will have a known claim, so other workers do not end it.

    the start                                      its claim is known from    it is identified
    submits a job that publishes the service       the job queue              yes
    waits for its first claim, or hands one over   the client's call          presumably
    submits another job, or keeps its claim        the same two               no: the worker may have another claim
    submits to a queue before release 0.14         nowhere                    no
    runs a process that claims for itself          nowhere                    no

`WorkerStarter._guess_start_number` matches the workers with unknown claims to the starts that are not identified. If
there is none, a new worker ends a presumably identified start on its own node, but never a queued start.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ...client.values import Worker

ClaimKey = tuple[str | None, str]
"""A node's id and a claim's id. Users may choose the same claim id on each node. A job's is unique, and has no node."""


class StartOrigins(NamedTuple):
    """The claims of a supervisor's open and recent starts. Each start is given by its number."""

    start_number_by_claim: Mapping[ClaimKey, int] = {}
    identified_starts: Collection[int] = ()
    granted_starts: Collection[int] = ()
    """The starts whose function has itself been granted a claim."""
    presumed_starts: Collection[int] = ()
    """The identified starts whose known claim could also be that of a helper, such as a cache."""

    def start_number_of(self, worker: Worker) -> int | None:
        claim_id = worker.claim_id or ""
        return self.start_number_by_claim.get((worker.node_id, claim_id)) or self.start_number_by_claim.get(
            (None, claim_id)
        )

    def starts_with_claim_id(self, claim_id: str | None) -> list[int]:
        """Returns the starts that have a claim with this id on any node, oldest first."""
        return sorted(number for (_, each), number in self.start_number_by_claim.items() if each == claim_id)


NO_ORIGINS = StartOrigins()
