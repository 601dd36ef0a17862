"""`ErrorStreaks`: finds the workers that fail every request, so that users are told. It does no I/O.

`outliers` needs another worker that succeeds, so it never reports the only worker. A streak does not change routing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from .choice import may_mean_crash
from .ollama import SHOW
from .values import Delivery, Upstream

# Errors in a row after which a worker is reported. One bad request and its client's retries stay below that.
REPORTED_ERRORS = 10


class ErrorStreaks:
    """Requests that run the model have their own streak: a server that cannot load a model still lists and shows it."""

    def __init__(self) -> None:
        self._errors: Counter[tuple[Upstream, bool]] = Counter()
        self._reported: dict[tuple[Upstream, bool], str] = {}

    def keep_only(self, workers: Collection[Upstream]) -> None:
        self._errors = Counter({key: count for key, count in self._errors.items() if key[0] in workers})
        self._reported = {key: why for key, why in self._reported.items() if key[0] in workers}

    def learn(self, delivery: Delivery) -> None:
        request, status = delivery.request, delivery.status
        runs_model = request.path not in ("", SHOW)
        key = delivery.worker, runs_model
        refuses_key = request.has_worker_key and status in (401, 403)
        if refuses_key or may_mean_crash(status):
            self._errors[key] += 1
            if self._errors[key] >= REPORTED_ERRORS:
                cause = "refuses the proxy's worker key" if refuses_key else "fails every request"
                self._reported[key] = f"{cause} (status {status})"
        elif status >= 400:
            del self._errors[key]
        elif status:
            for cleared in (key, (delivery.worker, False)):
                del self._errors[cleared]
                self._reported.pop(cleared, None)

    def reported(self) -> dict[Upstream, str]:
        """Returns a text for each failing worker, which continues "it ..."."""
        return {worker: why for (worker, _), why in self._reported.items()}
