"""Measures what each claim uses of its GPUs: the mean utilisation, and the memory beyond its share.

The promise is that a claim is said to exceed its share only for the memory of its holder's descendants.
`gpu_attribution` also guesses the claim of other processes, such as a container's. That is good enough to count free
memory, but a guess could blame a job for a stranger's container or for its owner's notebook.

This module does no I/O. `ResourceAccounting` keeps one `GpuUseMeter`, which gets each measurement of the GPUs.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import attrs

from ....capabilities.gpu_check import GpuUser
from ..gpus import GpuDevice
from .claim import Claim
from .gpu_attribution import ProcessOwners, allowed_gpu_memory_mb, put_and_drop_oldest, total_memory_mb
from .gpu_idleness import IDLE_BELOW_PERCENT

# A sample stands for the time since the last one, but for no more seconds than this, as after a restart of the agent.
_MAX_SAMPLE_SECONDS = 30.0
# A card's utilisation covers up to this many past seconds, so it still has the load of a process that has just ended.
_CARD_LAG_SECONDS = 1.0
# A mean is known only if this fraction of the time was measured. The rest may have been all of the job's real work.
_MIN_MEASURED_FRACTION = 0.8
# Seconds for which a shortage may explain a failure. The program that caused it may have ended in the meantime.
_RECENT_SHORTAGE_SECONDS = 15.0


class FilledShare(NamedTuple):
    """Says that others have left only `available_mb` of a GPU for a share, which is less than its size.

    `overusers` are the claims above their shares, each with the MiB that it holds. `outsiders` have no claim.
    """

    gpu_index: int
    available_mb: int
    overusers: Sequence[tuple[Claim, int]]
    outsiders: Sequence[GpuUser]


@attrs.define
class ClaimGpuUse:
    """What one claim has used of its GPUs. An overuse is the MiB beyond the share, on the GPU where that is most."""

    sampled_at: float = 0.0
    overuse_mb: int = 0
    peak_overuse_mb: int = 0
    idle_since: float | None = None
    _total_s: float = 0.0
    _measured_s: float = 0.0
    _percent_s: float = 0.0
    _shortage: FilledShare | None = None
    _shortage_at: float = -math.inf
    _neighbours: frozenset[object] = frozenset()
    _neighbour_left_at: float = -math.inf

    @property
    def mean_percent(self) -> int | None:
        # A job is said to have done nothing only if all of its time was measured.
        min_measured_s = _MIN_MEASURED_FRACTION * self._total_s if self._percent_s else self._total_s
        is_known = self._measured_s > 0 and self._measured_s >= min_measured_s
        return round(self._percent_s / self._measured_s) if is_known else None

    def recent_shortage(self, now: float) -> FilledShare | None:
        return self._shortage if now <= self._shortage_at + _RECENT_SHORTAGE_SECONDS else None

    def record_shortage(self, shortage: FilledShare, now: float) -> None:
        self._shortage, self._shortage_at = shortage, now

    def record_neighbours(self, neighbours: frozenset[object], now: float) -> None:
        if not self._neighbours <= neighbours:
            self._neighbour_left_at = now
        self._neighbours = neighbours

    def has_just_lost_neighbour(self, now: float) -> bool:
        return now <= self._neighbour_left_at + _CARD_LAG_SECONDS

    def record_utilisation(self, percent_by_gpu: Sequence[int | None], now: float) -> None:
        seconds = min(max(0.0, now - self.sampled_at), _MAX_SAMPLE_SECONDS)
        self.sampled_at = now
        self._total_s += seconds
        known = [percent for percent in percent_by_gpu if percent is not None]
        is_measured = len(known) == len(percent_by_gpu)
        if is_measured:
            self._measured_s += seconds
            self._percent_s += seconds * statistics.fmean(known)
        if not is_measured or max(known) >= IDLE_BELOW_PERCENT:
            self.idle_since = None
        elif self.idle_since is None:
            self.idle_since = now


class GpuUseMeter:
    """Keeps the `ClaimGpuUse` of each claim, also for a while after its end. It starts over when the agent restarts."""

    def __init__(self) -> None:
        self._use_by_fence: dict[int, ClaimGpuUse] = {}

    def use_of(self, claim: Claim) -> ClaimGpuUse:
        return self._use_by_fence.get(claim.fence) or ClaimGpuUse()

    def sample(
        self, devices: Sequence[GpuDevice], owners_by_gpu: Mapping[str, ProcessOwners], now: float
    ) -> list[Claim]:
        """Records one measurement of the GPUs. Returns the claims that exceed their shares for the first time."""
        gpus_by_fence: dict[int, tuple[Claim, list[tuple[GpuDevice, ProcessOwners]]]] = {}
        for device in devices:
            if owners := owners_by_gpu.get(device.identity):
                for claim in owners.claims:
                    gpus_by_fence.setdefault(claim.fence, (claim, []))[1].append((device, owners))

        newly_above: list[Claim] = []
        for fence, (claim, gpus) in gpus_by_fence.items():
            use = self._use_by_fence.get(fence) or ClaimGpuUse(
                sampled_at=now if claim.granted_at is None else claim.granted_at
            )
            put_and_drop_oldest(self._use_by_fence, fence, use)
            _sample_utilisation(use, claim, gpus, now)
            use.overuse_mb = max(_overuse_mb(claim, device, owners) for device, owners in gpus)
            if use.overuse_mb and not use.peak_overuse_mb:
                newly_above.append(claim)
            use.peak_overuse_mb = max(use.peak_overuse_mb, use.overuse_mb)
            for device, owners in gpus:
                if shortage := _find_shortage(claim, device, owners):
                    use.record_shortage(shortage, now)
        return newly_above


def _sample_utilisation(
    use: ClaimGpuUse, claim: Claim, gpus: Sequence[tuple[GpuDevice, ProcessOwners]], now: float
) -> None:
    """Counts the measurement towards the claim's mean, unless it would be given the load of a neighbour that has left.

    The GPUs are measured at each release, so that is common. The next sample then stands for this one's time too.
    """
    if claim.is_share:
        other_pids = {
            process.pid
            for device, owners in gpus
            for process in device.condition.processes
            if process not in owners.presumed.get(claim.fence, ())
        }
        # A short job may come and go without a measurement that lists its process.
        fences = {("claim", each.fence) for _, owners in gpus for each in owners.claims}
        use.record_neighbours(frozenset(other_pids | fences), now)
        if not other_pids and use.has_just_lost_neighbour(now):
            return
    use.record_utilisation([_utilisation(claim, device, owners) for device, owners in gpus], now)


def _utilisation(claim: Claim, device: GpuDevice, owners: ProcessOwners) -> int | None:
    """Returns the percentage of the GPU's time that the claim uses, or None if the driver's figures do not tell."""
    of_card, processes = device.condition.utilisation, device.condition.processes
    if not claim.is_share or of_card in (None, 0):
        return of_card
    if not processes:  # The driver may list none, as under WSL.
        return of_card if len(owners.claims) == 1 else None
    if claim.fence in owners.uncertain_fences:
        return None
    own = owners.presumed.get(claim.fence, ())
    if len(own) == len(processes):
        return of_card
    percentages = [process.utilisation for process in own if process.utilisation is not None]
    return min(100, sum(percentages)) if len(percentages) == len(own) else None


def _overuse_mb(claim: Claim, device: GpuDevice, owners: ProcessOwners) -> int:
    allowed_mb = allowed_gpu_memory_mb(claim, device)
    if not (claim.is_share and allowed_mb):
        return 0
    return max(0, total_memory_mb(owners.descendants.get(claim.fence, ())) - allowed_mb)


def _find_shortage(claim: Claim, device: GpuDevice, owners: ProcessOwners) -> FilledShare | None:
    """Returns who keeps the claim from getting all the memory of its share, or None if nobody is known to."""
    if not claim.is_share or device.used_mb is None or claim.fence in owners.uncertain_fences:
        return None
    free_mb = max(0, (device.group.memory_mb or 0) - device.used_mb)
    available_mb = free_mb + total_memory_mb(owners.presumed.get(claim.fence, ()))
    if available_mb >= allowed_gpu_memory_mb(claim, device):
        return None
    overusers = [
        (other, total_memory_mb(owners.descendants[other.fence]))
        for other in owners.claims
        if other is not claim and _overuse_mb(other, device, owners)
    ]
    outsiders = [process for process in owners.unclaimed if process.computes]
    return FilledShare(device.index, available_mb, overusers, outsiders) if overusers or outsiders else None
