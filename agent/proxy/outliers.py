"""`Outliers`: the failure penalty and the outlier ejection of workers, for one kind of request. It does no I/O.

A worker that fails at once has no open request, so least-connections alone would send it the most. So every *failure*
raises its cost for some requests. An *error* is a failure that points to a broken worker, unlike a 400 or a 429. A few
errors in a row eject the worker for a while. That needs no proof: an ejected worker still serves if no other can.
The ejection is *confirmed* only when another worker succeeds. Then it lasts longer each time, and users are told.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

import attrs

from .values import Upstream

ERRORS_IN_A_ROW = 3
# The first ejection in seconds, and the longest. A probe costs a client nothing if its request can be retried.
FIRST_EJECTION_SECONDS, LONGEST_EJECTION_SECONDS = 2.0, 120.0
# Seconds after its ejection for which a worker is still reported. Without requests, nobody learns that it is fixed.
SHOWN_SECONDS = 600.0
# After an error, a worker needs this many successes before a success anywhere confirms another's ejection. Otherwise a
# client whose every other request fails would get some worker reported all the time.
_SUCCESSES_TO_WITNESS = 30
# Limit of the penalty: the factor on a worker's cost, and the number of requests for which that factor holds.
MAX_PENALTY = 64


@attrs.define
class _Record:
    penalty: int = 1
    """Each failure in a row doubles it."""
    penalty_ends: int = 0
    """The number of the first request to which the penalty does not apply."""
    errors: int = 0
    """In a row."""
    last_error: str = ""
    is_confirmed: bool = False
    ejection_s: float = FIRST_EJECTION_SECONDS
    ejected_until: float = 0.0
    successes_owed: int = 0


class Outliers:
    """The failures of the workers of one name."""

    def __init__(self) -> None:
        self._records: defaultdict[Upstream, _Record] = defaultdict(_Record)
        self._requests = 0

    def keep_only(self, workers: Collection[Upstream]) -> None:
        for gone in self._records.keys() - workers:
            del self._records[gone]

    def ejected(self, now: float) -> set[Upstream]:
        return {each for each, it in self._records.items() if now < it.ejected_until}

    def penalties(self) -> dict[Upstream, int]:
        """Returns the factor on the cost of each worker that has failed recently, until ejection takes over."""
        recent = ((each, it) for each, it in self._records.items() if self._requests < it.penalty_ends)
        return {each: it.penalty for each, it in recent if it.penalty > 1 and it.errors < ERRORS_IN_A_ROW}

    def confirmed(self, now: float) -> dict[Upstream, str]:
        """Returns the last error of each worker whose ejection is confirmed."""
        shown = ((each, it) for each, it in self._records.items() if now < it.ejected_until + SHOWN_SECONDS)
        return {each: it.last_error for each, it in shown if it.is_confirmed}

    def chosen(self, worker: Upstream, now: float) -> None:
        self._requests += 1
        record = self._records[worker]
        if record.errors >= ERRORS_IN_A_ROW and now >= record.ejected_until:  # the next ejection begins with this probe
            if record.is_confirmed:
                record.ejection_s = min(2 * record.ejection_s, LONGEST_EJECTION_SECONDS)
            record.ejected_until = now + record.ejection_s

    def failed(self, worker: Upstream, error: str, ready: Collection[Upstream], now: float) -> None:
        """Notes a failure, which is an error if it has a text. `ready`: the workers that could have had the request.

        What all of them share says nothing about one: the client is at fault, or all are overloaded.
        """
        record, peers = self._records[worker], [self._records[each] for each in ready]
        record.penalty = min(2 * record.penalty, MAX_PENALTY)
        record.penalty_ends = self._requests + record.penalty
        if all(each.penalty > 1 for each in peers):
            for each in peers:
                each.penalty //= 2
        if not error:
            return
        record.errors, record.last_error, record.successes_owed = record.errors + 1, error, _SUCCESSES_TO_WITNESS
        if all(each.errors for each in peers):
            for each in self._records.values():
                if not each.is_confirmed:
                    each.errors, each.ejected_until = 0, 0.0
        elif record.errors == ERRORS_IN_A_ROW:
            record.ejected_until = now + record.ejection_s

    def succeeded(self, worker: Upstream, after: Collection[Upstream]) -> None:
        """Notes a success. `after`: the workers that failed this very request."""
        self._records[worker] = _Record(successes_owed=max(0, self._records[worker].successes_owed - 1))
        others_fail = any(it.successes_owed for it in self._records.values() if it.errors < ERRORS_IN_A_ROW)
        for each, record in self._records.items():
            if record.errors >= ERRORS_IN_A_ROW and (each in after or not others_fail):
                record.is_confirmed = True
