"""Says which workers of this node should be replaced while they still serve. Pure; `runtimes` shows it as a label."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ...client.worker_labels import FAULTY_GPU, NEAR_LIMIT
from ..gpus import Device
from .claim import Claim

# A replacement may load this many times as long as the worker did, because its node may not have the model in cache.
_LOAD_FACTOR = 2
# Further seconds for its login, its proof and gossip.
_MARGIN_SECONDS = 60.0


def near_limit_at(claim: Claim) -> float:
    """Returns the time from which a worker is near its time limit; infinity if it has none, or was never ready.

    The keeper withdraws it `time_s` after the grant. Before half of that, a short limit would have each replacement
    replaced at once.
    """
    if claim.time_s is None or claim.granted_at is None or claim.ready_at is None:
        return math.inf
    ahead = _LOAD_FACTOR * (claim.ready_at - claim.granted_at) + _MARGIN_SECONDS
    return claim.time_up_at - min(ahead, claim.time_s / 2)


def trouble_of(claim: Claim, devices: Sequence[Device], now: float) -> str:
    """Returns the value of the label `TROUBLE` for the worker of a claim, or ""."""
    if any(device.condition.fault and claim.holds(device) for device in devices):
        return FAULTY_GPU
    return NEAR_LIMIT if now >= near_limit_at(claim) else ""
