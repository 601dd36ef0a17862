"""Tracks how long each GPU has been idle, from the utilisation that its driver reports every few seconds."""

from __future__ import annotations

from collections.abc import Iterable

from ..gpus import GpuDevice
from .claim import Claim

# Below this percentage a GPU counts as idle. Drawing a desktop takes a few percent.
_WORKING_PERCENT = 5


class GpuIdleTracker:
    """Remembers when each GPU became idle. The times are not saved, so they start over when the agent restarts."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def observe(self, devices: Iterable[GpuDevice], now: float) -> None:
        self._since = {
            device.identity: self._since.get(device.identity, now)
            for device in devices
            if device.condition.utilisation is not None and device.condition.utilisation < _WORKING_PERCENT
        }

    def claimed_idle_seconds(self, device: GpuDevice, claims: Iterable[Claim], now: float) -> float | None:
        """Returns the seconds for which a GPU has been claimed but idle; None if it is busy, free or unmeasured."""
        grants = [claim.granted_at or 0.0 for claim in claims if claim.holds_gpu(device)]
        since = self._since.get(device.identity)
        return None if since is None or not grants else round(max(0.0, now - max(since, min(grants))), 1)
