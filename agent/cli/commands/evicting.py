"""`shoal drain --evict`: empties a draining node.

The command itself does the waiting and the cancelling, so Ctrl-C calls the eviction off, and leaves the node draining.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, TextIO

from ...errors import DeadlinePassed, NoMatch, Refused, TryAgain, Unreachable
from ...protocol.service_lookup import ALL_USERS
from ...protocol.worker_labels import SERVED
from .. import output
from ..claim_texts import qualified_job_id

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.values import Worker
    from ..output import Answer

# Seconds that a supervisor gets to show the replacement of a worker, or its next replacement.
_REPLACEMENT_SECONDS = 5.0
_GOSSIP_SECONDS = 30.0


class Eviction:
    """Cancels the claims of a draining node when it is time. `drained` is the response of the call `drain`."""

    def __init__(self, shoal: Client, drained: Answer, log: TextIO) -> None:
        self._shoal = shoal
        self._log = log
        self._node_id: str = drained["node_id"]
        self._embedded_ids: list[str] = drained["embedded"]
        self._began_at = self._replacement_seen_at = time.monotonic()
        self._deadline = self._began_at + (drained.get("deadline_s") or 0)
        self._is_drain_seen = False
        self._has_begun = False
        self._has_evicted = False

    @property
    def outcome_if_called_off(self) -> str:
        return "the evicted work still stops, but no more is evicted" if self._has_evicted else "nothing is evicted"

    def advance(self) -> bool:
        """Evicts what is due. Returns True if no claim is left. Raises Refused if the drain has been undone."""
        try:
            self._check_still_draining()
            self._has_begun = self._has_begun or self._is_due()
            claims = list(self._fetch_claims())
            for claim in claims:
                if self._has_begun and not claim["cancelled"]:
                    self._evict(claim)
        except TryAgain, Unreachable, DeadlinePassed:  # an agent may be restarting
            return False
        return not claims

    def _check_still_draining(self) -> None:
        node = self._shoal.show(self._node_id)
        if node.schedulable == "draining":
            self._is_drain_seen = True
        # The drain of another node reaches this agent by gossip, a moment after the response.
        elif self._is_drain_seen or time.monotonic() > self._began_at + _GOSSIP_SECONDS:
            raise Refused(f"{node.name} is no longer draining; {self.outcome_if_called_off}")

    def _is_due(self) -> bool:
        workers = self._shoal.workers(user=ALL_USERS)
        node_ids = [self._node_id, *self._embedded_ids]
        leaving = _services_of(worker for worker in workers if worker.node_id in node_ids)
        supervised = leaving & _services_of(workers.supervisors)
        if supervised & _services_of(_loading_elsewhere(workers, node_ids)):
            self._replacement_seen_at = time.monotonic()
        replaced_at = self._replacement_seen_at + _REPLACEMENT_SECONDS if supervised else 0.0
        return time.monotonic() >= max(self._deadline, replaced_at)

    def _fetch_claims(self) -> Iterator[Answer]:
        yield from self._shoal.call("claims", {"node": self._node_id})["claims"]
        for node in self._shoal.members(labels=False) if self._embedded_ids else ():
            # An embedded agent leaves when its program exits, and takes a moment to follow the drain.
            if node.node_id in self._embedded_ids and node.state == "alive" and node.schedulable == "draining":
                yield from self._shoal.call("claims", {"node": node.node_id})["claims"]

    def _evict(self, claim: Answer) -> None:
        with contextlib.suppress(NoMatch):  # the claim has just ended
            self._shoal.call("cancel", {"claim_id": claim["claim_id"], "node": claim["node_id"], "evict": True})
            self._has_evicted = True
            print(output.to_printable(f"evicted {_describe_work(claim)}"), file=self._log, flush=True)


def _describe_work(claim: Answer) -> str:
    if worker := claim.get("worker"):
        return f"a worker of {claim['user']}'s service {worker}"
    if job := qualified_job_id(claim):
        return f"job {job} of {claim['user']}"
    return f"claim {claim['claim_id']} of {claim['user']}" + (f" ({claim['note']})" if claim.get("note") else "")


def _services_of(workers: Iterable[Worker]) -> set[tuple[str | None, str]]:
    return {(worker.user, worker.name) for worker in workers}


def _loading_elsewhere(workers: Iterable[Worker], node_ids: Sequence[str]) -> Iterable[Worker]:
    # An unhealthy worker is listed as starting too, but has served before.
    loading = (worker for worker in workers if worker.state == "starting" and SERVED not in worker.labels)
    return (worker for worker in loading if worker.node_id not in node_ids)
