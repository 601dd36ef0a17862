"""Attributes the used memory of a GPU to claims, based on the processes that the GPU's driver lists.

The agent cannot read a claim id from the environment of another user's process, so it uses the process tree: a process
belongs to a claim if the process or one of its ancestors holds that claim. Some processes have no such ancestor, for
example those of a container or of ollama's daemon. They may belong to any claim that was on the GPU when they appeared.

All remaining memory is *foreign*, which means that it is used without a claim. The memory of a *stray* is foreign too.
A stray is a process that belongs to a claim, but uses a GPU that the claim was not given.

This module does no I/O. `ResourceAccounting` keeps one `GpuMemoryAttribution`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from ....capabilities.gpu_check import GpuUser
from ....placement.resources.demand import MILLI_PER_UNIT
from ....placement.resources.stock import unclaimed_use_mb
from ..gpus import GpuDevice
from .claim import Claim
from .unclaimed_compute import UnclaimedComputeDetector

_Value = TypeVar("_Value")

# The maximum number of claims for which the owning process and the peak GPU memory are remembered. The number exceeds
# the limit on a node's active claims, so that the data remains available for a while after a claim ends.
_MAX_REMEMBERED_CLAIMS = 2048
# A process that uses less GPU memory than this (in MiB) is assumed to have no compute context, and so to run no work.
# For example, NVIDIA's MPS server uses about 30 MiB.
_MIN_COMPUTE_CONTEXT_MB = 64
# A GPU counts as busy if its utilisation is at least this percentage. Drawing a desktop causes less load.
_BUSY_UTILISATION_PERCENT = 30
# On a GPU with a display, memory that belongs to no listed process is attributed to the desktop, up to this many MiB.
_MAX_DESKTOP_MB = 3072
# The maximum MiB attributed to the desktop on an idle integrated GPU (APU). The limit is higher than for other GPUs,
# because the memory use that an APU reports includes the desktop's buffers in main memory (4.2 GiB on one laptop).
_MAX_IDLE_APU_DESKTOP_MB = 5120


class UnclaimedGpuUse(NamedTuple):
    """The use of a GPU that no claim accounts for.

    `memory_mb` is the unclaimed memory, and `graphics_mb` is the part of that memory that is used for graphics.
    `is_working` is True if the GPU has no claims, but has memory in use and is busy right now. `is_computing` is True
    if a process without a claim is computing on the GPU, or has paused only briefly.
    """

    memory_mb: int
    is_working: bool = False
    graphics_mb: int = 0
    is_computing: bool = False


class GpuMemoryAttribution:
    """Works out which claim each process on a GPU belongs to, and how much GPU memory no claim accounts for.

    This class identifies each claim by its fencing token (`fence`), a number that is unique on the node.
    """

    def __init__(self) -> None:
        self._holders: dict[int, int] = {}
        self._peak_mb_by_fence: dict[int, int] = {}
        self._candidates: dict[str, Mapping[int, frozenset[int]]] = {}
        self._stray_mb_by_fence: dict[int, dict[int, int]] = {}
        self._work: defaultdict[str, UnclaimedComputeDetector] = defaultdict(UnclaimedComputeDetector)
        self.strays: dict[str, Mapping[int, str]] = {}
        """The processes that use a GPU that their claim does not include, as {GPU id: {pid: claim id}}."""

    def record_holder_pid(self, claim: Claim, pid: int) -> None:
        """Records the local process that last requested or renewed the claim. The pid 0 (unknown) is ignored."""
        if pid:
            _put_and_evict_oldest(self._holders, claim.fence, pid)

    def peak_mb(self, claim: Claim) -> int | None:
        """Returns the peak MiB that the claim's processes have used on any one GPU; None if no use was measured."""
        return self._peak_mb_by_fence.get(claim.fence)

    def stray_mb_by_gpu(self, claim: Claim) -> Mapping[int, int]:
        """Returns the peak MiB that the claim's processes have used on GPUs outside the claim, by GPU index."""
        return self._stray_mb_by_fence.get(claim.fence, {})

    @property
    def next_update_at(self) -> float:
        """The next time at which a GPU may start or stop counting as busy, even without a new measurement."""
        return min((detector.next_update_at for detector in self._work.values()), default=math.inf)

    def forget_missing_gpus(self, devices: Sequence[GpuDevice]) -> None:
        """Stops tracking the load of the GPUs that are not in `devices`.

        A GPU that has disappeared is never measured again. If the GPU were still tracked, its next check would stay
        overdue forever.
        """
        for identity in self._work.keys() - {device.identity for device in devices}:
            del self._work[identity]

    def attribute_gpu_use(
        self, device: GpuDevice, claims: Sequence[Claim], before_mb: int, others: Iterable[Claim] = (), now: float = 0.0
    ) -> UnclaimedGpuUse:
        """Takes in the latest measurement of a GPU, and returns the use of the GPU that no claim accounts for.

        `claims` are the claims on this GPU. `others` are the claims of the whole node, and may include `claims`.
        `before_mb` is the `memory_mb` of the previous result for this GPU.
        """
        condition, used_mb = device.condition, device.used_mb
        processes = condition.processes
        if not processes and not used_mb:
            self._candidates[device.identity], self.strays[device.identity] = {}, {}
            if claims:
                self._work[device.identity].observe(condition, (), 0, now, is_claimed=True)
            else:
                self._work.pop(device.identity, None)
            return UnclaimedGpuUse(before_mb if used_mb is None and not device.is_lost else 0)
        work = self._work[device.identity]
        strays = self.strays[device.identity] = self._record_stray_processes(device, claims, others)
        sizes = {claim.fence: _allowed_memory_mb(claim, device) for claim in claims}
        is_restart = device.identity not in self._candidates and before_mb > 0
        taken: Counter[int] = Counter()
        foreign_processes: list[GpuUser] = []
        for process, owners, is_sure in self._match_processes_to_claims(device, claims, strays, is_restart=is_restart):
            if not owners:
                foreign_processes.append(process)
            elif is_sure and process.memory_mb:
                taken[min(owners)] += process.memory_mb
        for fence, size in taken.items():
            _put_and_evict_oldest(self._peak_mb_by_fence, fence, max(size, self._peak_mb_by_fence.get(fence, 0)))
        if used_mb is None:
            return UnclaimedGpuUse(
                before_mb, is_computing=work.observe(condition, foreign_processes, 0, now, is_claimed=bool(claims))
            )
        # Some used memory may belong to none of the processes that the driver lists. `unclaimed_use_mb` estimates how
        # much of that memory is unclaimed, just as it does when a driver lists no processes at all.
        unlisted = max(0, used_mb - sum(process.memory_mb or 0 for process in processes))
        known = sum(process.memory_mb or 0 for process in foreign_processes)
        excess = sum(max(0, size - sizes[fence]) for fence, size in taken.items())
        foreign_mb = max(
            used_mb - sum(sizes.values()), known + excess + unclaimed_use_mb(unlisted, unlisted, before_mb)
        )
        foreign_mb = min(used_mb, foreign_mb)
        most_mb = _MAX_IDLE_APU_DESKTOP_MB if device.group.unified and not _is_gpu_busy(device) else _MAX_DESKTOP_MB
        # If an unclaimed process of unknown size is computing, the unlisted memory may belong to that process, so none
        # of it is attributed to the desktop.
        has_unsized_foreign = any(each.computes and each.memory_mb is None for each in foreign_processes)
        desktop_mb = min(unlisted, most_mb) if condition.has_display and not has_unsized_foreign else 0
        # The sizes of the processes can add up to more than the GPU has in use. In that case, memory is attributed to
        # computing processes first, and only the rest to graphics.
        computing_mb = excess + sum(process.memory_mb or 0 for process in foreign_processes if not process.draws)
        graphics_mb = desktop_mb + sum(process.memory_mb or 0 for process in foreign_processes if process.draws)
        return UnclaimedGpuUse(
            foreign_mb,
            is_working=foreign_mb > 0 and not claims and _is_gpu_busy(device),
            graphics_mb=max(0, min(graphics_mb, foreign_mb - computing_mb)),
            is_computing=work.observe(
                condition, foreign_processes, foreign_mb - desktop_mb, now, is_claimed=bool(claims)
            ),
        )

    def _record_stray_processes(
        self, device: GpuDevice, claims: Sequence[Claim], others: Iterable[Claim]
    ) -> Mapping[int, str]:
        """Finds processes that use this GPU although their claim does not include it, and records their memory.

        Returns the claim id of each such process, by pid.
        """
        # `adopted_by` is None for a claim that does not run a job. Such a claim may cover any process of its user, even
        # one that does not descend from the process that requested the claim (a Ray actor, for example). So if a user
        # has such a claim on this GPU, none of that user's processes is reported as using the wrong GPU.
        lenient = {_effective_uid(claim) for claim in claims if claim.adopted_by is None}
        strays: dict[int, str] = {}
        taken: Counter[int] = Counter()
        for process in device.condition.processes:
            if not process.computes or process.uid in lenient or self._find_claim_fences_by_ancestry(process, claims):
                continue
            if fences := self._find_claim_fences_by_ancestry(process, others):
                claim = next(claim for claim in others if claim.fence in fences)
                strays[process.pid] = claim.claim_id
                taken[claim.fence] += process.memory_mb or 0
        for fence, size in taken.items():
            strayed = self._stray_mb_by_fence.get(fence, {})
            _put_and_evict_oldest(
                self._stray_mb_by_fence, fence, strayed | {device.index: max(size, strayed.get(device.index, 0))}
            )
            if size:
                _put_and_evict_oldest(self._peak_mb_by_fence, fence, max(size, self._peak_mb_by_fence.get(fence, 0)))
        return strays

    def _match_processes_to_claims(
        self, device: GpuDevice, claims: Sequence[Claim], strays: Container[int], *, is_restart: bool
    ) -> list[tuple[GpuUser, frozenset[int], bool]]:
        """Returns each GPU process, the claims that it may belong to, and whether it certainly belongs to one claim."""
        processes, earlier = device.condition.processes, self._candidates.get(device.identity, {})
        users = {claim.fence: _effective_uid(claim) for claim in claims}
        descended = {process.pid: self._find_claim_fences_by_ancestry(process, claims) for process in processes}
        supplied = frozenset[int]().union(*descended.values())
        found: list[tuple[GpuUser, frozenset[int], bool]] = []
        candidates: dict[int, frozenset[int]] = {}
        for process in processes:
            own = descended[process.pid]
            # A process that has just appeared may belong to any claim on the GPU. After a restart of the agent,
            # however, every process looks new. So if the GPU had unclaimed use before the restart (`is_restart`), a
            # process is matched only with the claims of its own user.
            new = frozenset(fence for fence, uid in users.items() if not is_restart or uid == process.uid)
            possible = earlier.get(process.pid, new if process.computes else frozenset[int]())
            candidates[process.pid] = own or (frozenset() if process.pid in strays else possible)
            # A claim is in `supplied` if the process that requested it, or a descendant of that process, uses the GPU.
            # Such a claim is assumed to do all its work in those processes. So another user's process, such as a
            # daemon, is not attributed to it.
            owners = own or frozenset(
                fence
                for fence in candidates[process.pid] & users.keys()
                if fence not in supplied or users[fence] == process.uid
            )
            is_sure = len(owners) == 1 and (bool(own) or process.uid in (users[min(owners)], 0, None))
            found.append((process, owners, is_sure))
        self._candidates[device.identity] = candidates
        return found

    def _find_claim_fences_by_ancestry(self, process: GpuUser, claims: Iterable[Claim]) -> frozenset[int]:
        """Returns the fencing tokens of the `claims` that `process` was the last to request or renew.

        If there are no such claims, the process's parent is tried, then its grandparent, and so on.
        """
        for pid in process.line:
            if fences := [claim.fence for claim in claims if self._holders.get(claim.fence) == pid]:
                return frozenset(fences)
        return frozenset()


def _effective_uid(claim: Claim) -> int:
    return claim.uid if claim.adopted_by is None else claim.adopted_by


def _allowed_memory_mb(claim: Claim, device: GpuDevice) -> int:
    """Returns how many MiB a claim may use on a GPU.

    A claim on part of a GPU may state the amount. Otherwise the amount is the claimed fraction of the GPU's memory.
    """
    if claim.gpu_milli == MILLI_PER_UNIT or not claim.gpu_memory_mb:
        return (device.group.memory_mb or 0) * claim.gpu_milli // MILLI_PER_UNIT
    return claim.gpu_memory_mb


def _is_gpu_busy(device: GpuDevice) -> bool:
    condition = device.condition
    if condition.is_exclusive and condition.processes:
        return any(
            process.computes and (process.memory_mb or _MIN_COMPUTE_CONTEXT_MB) >= _MIN_COMPUTE_CONTEXT_MB
            for process in condition.processes
        )
    return (condition.utilisation or 0) >= _BUSY_UTILISATION_PERCENT


def _put_and_evict_oldest(table: dict[int, _Value], fence: int, value: _Value) -> None:
    """Stores `value` as the newest entry of `table`, and drops the oldest entry if the table is over its size limit."""
    table.pop(fence, None)
    table[fence] = value
    if len(table) > _MAX_REMEMBERED_CLAIMS:
        del table[next(iter(table))]
