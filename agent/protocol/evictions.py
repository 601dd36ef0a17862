"""Names the rules and outcomes of evictions.

To *evict* is to stop work that its user has not cancelled, in order to free its resources or its node. The node cancels
the claim, and marks it in the field `eviction` with what becomes of the work.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, NamedTuple

# How the reason begins if a job, or an on-demand worker, is evicted. Processes of 0.19.0 lack the field, and recognise
# these texts instead.
EVICTED_FROM_NODE, EVICTED_FOR_WAITER = "was evicted from ", "was evicted for "

# The values of a claim's field `eviction`. A task waits again without spending a retry, a task is lost, or an
# on-demand worker is started again by its next request.
REQUEUE, LOSE, UNLOAD = "requeue", "lose", "unload"
# The longest grace period of work that yields to other work. Without it, `--grace 2d` would defeat the rules.
MAX_EVICTION_GRACE_SECONDS = 300.0


class EvictionRule(enum.StrEnum):
    """Why a claim is evicted."""

    IDLE = "idle"
    PREEMPTIBLE = "preemptible"
    GUARANTEE = "guarantee"
    BY_HAND = "by_hand"
    DRAIN = "drain"
    ON_DEMAND = "on_demand"

    @property
    def outcome(self) -> str:
        """The value of the evicted claim's field `eviction`."""
        if self is EvictionRule.ON_DEMAND:
            return UNLOAD
        return LOSE if self in (EvictionRule.IDLE, EvictionRule.DRAIN) else REQUEUE

    @property
    def limits_grace(self) -> bool:
        """False for a drain, for which nobody waits, and for a worker, which must finish its requests."""
        return self not in (EvictionRule.DRAIN, EvictionRule.ON_DEMAND)


class Cancellation(NamedTuple):
    """Why a claim was cancelled: a phrase such as "was cancelled by ann@desk", and the claim's field `eviction`."""

    reason: str = ""
    eviction: str = ""

    @classmethod
    def from_answer(cls, answer: Mapping[str, Any]) -> Cancellation:
        """Reads a node's answer to the call `claims` for one claim id."""
        reason = answer.get("stop") or ""
        return cls(reason, answer.get("eviction") or _eviction_of_release_0_19(reason))


def _eviction_of_release_0_19(reason: str) -> str:
    """Returns the field for a claim that 0.19.0 has cancelled. It evicts only for a drain, or an on-demand worker."""
    if reason.startswith(EVICTED_FROM_NODE):
        return LOSE
    return UNLOAD if reason.startswith(EVICTED_FOR_WAITER) else ""


def format_eviction_reason(node: str, caller: str, drain_reason: str = "") -> str:
    """Returns a text such as "was evicted from beta by root@beta: kernel update"."""
    return f"{EVICTED_FROM_NODE}{node} by {caller}" + (f": {drain_reason}" if drain_reason else "")
