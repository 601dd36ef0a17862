"""Decides which workers of this node should be replaced while they are still serving.

A worker should be replaced if its GPU is faulty or its time limit is near. This module does no I/O. The module
`runtimes` gossips the result as a label of the worker.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ...protocol.worker_labels import FAULTY_GPU, NEAR_LIMIT
from ..gpus import GpuDevice
from .claim import Claim

# The safety factor for a replacement worker's load time. If the old worker took 60 s to load its model, 120 s are
# allowed for the replacement, because its node may not have the model cached.
_LOAD_FACTOR = 2
# Extra seconds allowed for a replacement worker to start up, pass its readiness check, and become known by gossip.
_MARGIN_SECONDS = 60.0


def replacement_start_time(claim: Claim) -> float:
    """Returns the time at which to start a worker's replacement, so that it is ready before the worker's time limit.

    The replacement never starts before half of the time limit has passed. Otherwise, with a short limit, each new
    worker would itself be replaced at once.

    Returns infinity if the worker has no time limit, or has never been ready.
    """
    if claim.time_s is None or claim.granted_at is None or claim.ready_at is None:
        return math.inf
    lead_time_s = _LOAD_FACTOR * (claim.ready_at - claim.granted_at) + _MARGIN_SECONDS
    return claim.time_limit_reached_at - min(lead_time_s, claim.time_s / 2)


def replacement_reason(claim: Claim, devices: Sequence[GpuDevice], now: float) -> str:
    """Returns why a claim's worker should be replaced: its GPU is faulty, or its time limit is near.

    Returns "" if the worker needs no replacement.
    """
    if any(device.condition.fault and claim.holds_gpu(device) for device in devices):
        return FAULTY_GPU
    return NEAR_LIMIT if now >= replacement_start_time(claim) else ""
