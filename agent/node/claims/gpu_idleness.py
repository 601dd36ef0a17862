"""Tracks how long each GPU has been idle, from the utilisation that its driver reports every few seconds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..gpus import GpuDevice
from .claim import Claim

# A GPU counts as idle while its utilisation is below this percentage. Drawing a desktop takes a few percent.
IDLE_BELOW_PERCENT = 5


class GpuIdleTracker:
    """Remembers when each GPU became idle. The times are not saved, so they start over when the agent restarts."""

    def __init__(self) -> None:
        self._idle_since: dict[str, float] = {}
        self._unused_since: dict[str, float] = {}
        """Since when every sample of a GPU has been 0 %. An eviction needs that, as loading data looks almost idle."""

    def observe(self, devices: Sequence[GpuDevice], now: float) -> None:
        self._unused_since = {
            device.identity: self._unused_since.get(device.identity, now)
            for device in devices
            if device.condition.utilisation == 0
        }
        self._idle_since = {
            device.identity: self._idle_since.get(device.identity, now)
            for device in devices
            if device.condition.utilisation is not None and device.condition.utilisation < IDLE_BELOW_PERCENT
        }

    def unused_seconds(self, claim: Claim, now: float) -> float:
        """Returns for how long all of a claim's GPUs have read 0 %, from its grant at most. 0 if one is unmeasured."""
        unused_since = max((self._unused_since.get(gpu, now) for gpu in claim.gpu_identities), default=now)
        return max(0.0, now - max(unused_since, claim.granted_at or now))

    def claimed_idle_seconds(self, device: GpuDevice, claims: Iterable[Claim], now: float) -> float | None:
        """Returns the seconds for which a GPU has been claimed but idle; None if it is busy, free or unmeasured."""
        grant_times = [claim.granted_at or 0.0 for claim in claims if claim.holds_gpu(device)]
        idle_since = self._idle_since.get(device.identity)
        if idle_since is None or not grant_times:
            return None
        claimed_and_idle_since = max(idle_since, min(grant_times))
        return round(max(0.0, now - claimed_and_idle_since), 1)
