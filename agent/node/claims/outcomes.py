"""Logs and counts what becomes of this node's claims, and remembers why the latest ones were stopped or have ended."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from typing import Any

from ....capabilities.support.phrases import short_id
from ....placement.resources.demand import MILLI_PER_UNIT
from ....placement.resources.usage import MAX_CLAIMS
from ...log import Log
from ...protocol.evictions import Cancellation, EvictionRule
from .claim import Claim, ClaimRequest
from .table import ClaimTable

log: Log = Log("shoal.claims")


class ClaimOutcomes:
    """The recent outcomes of the claims in `claims`. `ended_ids` are those that the agent's previous run has stored."""

    def __init__(self, claims: ClaimTable, ended_ids: Iterable[str]) -> None:
        self._claims = claims
        self.ended_ids: deque[str] = deque(ended_ids, maxlen=MAX_CLAIMS)
        """The ids of the claims that have most recently ended or been denied."""
        self.counts: Counter[str] = Counter[str]()
        """The number of claims granted, denied, released, expired and lost since the agent started."""
        self._end_reasons: deque[tuple[str, str]] = deque(maxlen=MAX_CLAIMS)
        """A (claim id, reason) pair for each claim that has recently ended."""
        self._cancellations: deque[tuple[str, Cancellation]] = deque(maxlen=MAX_CLAIMS)
        """The id of each claim that was recently cancelled with a grace period, and why."""
        self.evictions: Counter[EvictionRule] = Counter[EvictionRule]()
        self.lost_gpu_seconds: defaultdict[EvictionRule, float] = defaultdict(float)

    def record_grant(self, claim: Claim) -> None:
        self.counts["granted"] += 1
        log.info("claim.granted", **_claim_log_fields(claim))

    def record_denial(self, request: ClaimRequest, reason: str) -> None:
        self.counts["denied"] += 1
        self.ended_ids.append(request.claim_id)
        log.info(
            "claim.denied", claim=request.claim_id, holder=short_id(request.holder), uid=request.uid, reason=reason
        )

    def record_extension(self, claim: Claim) -> None:
        log.info("claim.extended", **_claim_log_fields(claim), time_s=claim.time_s)

    def record_eviction(self, rule: EvictionRule, lost_gpu_s: float) -> None:
        self.evictions[rule] += 1
        self.lost_gpu_seconds[rule] += lost_gpu_s

    def record_cancellation(self, claim: Claim, reason: str) -> None:
        """Records that a claim was cancelled with a grace period, or during that of an eviction."""
        log.info("claim.cancelled", **_claim_log_fields(claim), reason=reason)
        self._cancellations.append((claim.claim_id, Cancellation(reason, claim.eviction)))

    def record_end(self, claim: Claim, outcome: str, reason: str, now: float) -> None:
        """Records that a claim has ended. `outcome` is "released", "expired", or "lost" if its GPU has disappeared."""
        self.counts[outcome] += 1
        self._end_reasons.append((claim.claim_id, reason))
        self.ended_ids.append(claim.claim_id)
        if outcome == "released":
            log.info("claim.released", **_log_fields_for_ended_claim(claim, now))
        elif outcome == "expired":
            log.info("claim.expired", **_log_fields_for_ended_claim(claim, now))
        else:
            log.warning("claim.gpu_lost", **_log_fields_for_ended_claim(claim, now))

    def cancellation_of(self, claim_id: str) -> Cancellation:
        """Returns why a claim was cancelled with a grace period, or an empty value if that is not remembered.

        The claim may still be active, or may have ended already.
        """
        if (claim := self._claims.get(claim_id)) is not None and claim.is_cancelled and not claim.is_graceful:
            return Cancellation(claim.stop_reason, claim.eviction)
        causes = (cause for stopped_id, cause in reversed(self._cancellations) if stopped_id == claim_id)
        return next(causes, Cancellation())

    def end_reason(self, claim_id: str) -> str:
        """Returns why a claim has ended, as a phrase such as "was cancelled"; "" if no reason was recorded."""
        return next((reason for ended_id, reason in reversed(self._end_reasons) if ended_id == claim_id), "")


def _claim_log_fields(claim: Claim) -> dict[str, Any]:
    return {
        "claim": claim.claim_id,
        "holder": short_id(claim.holder),
        "uid": claim.uid,
        "memory_mb": claim.memory_mb,
        "gpus": list(claim.gpus),
        "fence": claim.fence,
    }


def _log_fields_for_ended_claim(claim: Claim, now: float) -> dict[str, Any]:
    held_s = None if claim.granted_at is None else round(max(0.0, now - claim.granted_at), 1)
    return {
        **_claim_log_fields(claim),
        "user": claim.user or str(claim.uid),
        "job": claim.job or None,
        "held_s": held_s,
        "gpu_share": claim.gpu_milli / MILLI_PER_UNIT,
        "cpus": claim.cpus_milli / MILLI_PER_UNIT,
    }
