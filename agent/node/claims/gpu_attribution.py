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

# For how many claims to remember the holding process and the peak memory. The number is larger than the limit on a
# node's active claims, so that this data remains available for a while after a claim ends.
_REMEMBERED = 2048
# A process that uses less GPU memory than this (in MiB) is assumed to have no compute context, and so to run no work.
# For example, NVIDIA's MPS server uses about 30 MiB.
_CONTEXT_MB = 64
# The load in percent from which a GPU counts as busy. Drawing a desktop causes less load than this.
_WORKING = 30
# On a card with a display, up to this many MiB that belong to no listed process are attributed to the desktop.
_DESKTOP_MB = 3072
# Replaces `_DESKTOP_MB` on an idle APU (a processor with an integrated GPU). The value is larger because the memory use
# that an APU reports includes the desktop's buffers in main memory (4.2 GiB on one measured laptop).
_IDLE_APU_DESKTOP_MB = 5120


class UnclaimedGpuUse(NamedTuple):
    """The use of a GPU that no claim accounts for. These values are reported in the GPU's `GpuPool`."""

    memory_mb: int
    is_working: bool = False
    graphics_mb: int = 0
    is_computing: bool = False


class GpuMemoryAttribution:
    """Remembers which process holds each claim, and which claims each GPU process may belong to.

    A claim is identified by its fence number, the serial number that it got when it was granted.
    """

    def __init__(self) -> None:
        self._holders: dict[int, int] = {}
        self._peaks: dict[int, int] = {}
        self._candidates: dict[str, Mapping[int, frozenset[int]]] = {}
        self._strayed: dict[int, dict[int, int]] = {}
        self._work: defaultdict[str, UnclaimedComputeDetector] = defaultdict(UnclaimedComputeDetector)
        self.strays: dict[str, Mapping[int, str]] = {}
        """The processes that use a GPU outside their claim: for each GPU identity, a map from pid to claim id."""

    def record_holder_pid(self, claim: Claim, pid: int) -> None:
        """Records the local process that last requested or renewed the claim. The pid 0 (unknown) is ignored."""
        if pid:
            _put_bounded(self._holders, claim.fence, pid)

    def peak_mb(self, claim: Claim) -> int | None:
        """Returns the most memory that the claim's processes were seen to have on one GPU; None if none was seen."""
        return self._peaks.get(claim.fence)

    def stray_mb_by_gpu(self, claim: Claim) -> Mapping[int, int]:
        """Returns the most MiB that the claim's processes were seen to have on each GPU that it was not given."""
        return self._strayed.get(claim.fence, {})

    @property
    def next_update_at(self) -> float:
        """The next time at which the result of `attribute_gpu_use` may change even without a new GPU measurement."""
        return min((work.next_update_at for work in self._work.values()), default=math.inf)

    def forget_missing_gpus(self, devices: Sequence[GpuDevice]) -> None:
        """Forgets the GPUs that are not in `devices`.

        A GPU that has disappeared is never measured again. If it were remembered, the time at which it needs its next
        check (`next_update_at`) would stay in the past forever.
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
            _put_bounded(self._peaks, fence, max(size, self._peaks.get(fence, 0)))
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
        most_mb = _IDLE_APU_DESKTOP_MB if device.group.unified and not _is_gpu_busy(device) else _DESKTOP_MB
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
            if not process.computes or process.uid in lenient or self._fences_of_nearest_holder(process, claims):
                continue
            if fences := self._fences_of_nearest_holder(process, others):
                claim = next(claim for claim in others if claim.fence in fences)
                strays[process.pid] = claim.claim_id
                taken[claim.fence] += process.memory_mb or 0
        for fence, size in taken.items():
            strayed = self._strayed.get(fence, {})
            _put_bounded(self._strayed, fence, strayed | {device.index: max(size, strayed.get(device.index, 0))})
            if size:
                _put_bounded(self._peaks, fence, max(size, self._peaks.get(fence, 0)))
        return strays

    def _match_processes_to_claims(
        self, device: GpuDevice, claims: Sequence[Claim], strays: Container[int], *, is_restart: bool
    ) -> list[tuple[GpuUser, frozenset[int], bool]]:
        """Returns each GPU process, the claims that it may belong to, and whether it certainly belongs to one claim."""
        processes, earlier = device.condition.processes, self._candidates.get(device.identity, {})
        users = {claim.fence: _effective_uid(claim) for claim in claims}
        descended = {process.pid: self._fences_of_nearest_holder(process, claims) for process in processes}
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

    def _fences_of_nearest_holder(self, process: GpuUser, claims: Iterable[Claim]) -> frozenset[int]:
        """Returns the serial numbers (`fence`) of the `claims` that this process has requested or renewed.

        If there are none, returns those of the process's nearest ancestor that has any.
        """
        for pid in process.line:
            if fences := [claim.fence for claim in claims if self._holders.get(claim.fence) == pid]:
                return frozenset(fences)
        return frozenset()


def _effective_uid(claim: Claim) -> int:
    return claim.uid if claim.adopted_by is None else claim.adopted_by


def _allowed_memory_mb(claim: Claim, device: GpuDevice) -> int:
    """Returns the MiB of a GPU that a claim may use: the stated amount, or else its fraction of the GPU's memory."""
    if claim.gpu_milli == MILLI_PER_UNIT or not claim.gpu_memory_mb:
        return (device.group.memory_mb or 0) * claim.gpu_milli // MILLI_PER_UNIT
    return claim.gpu_memory_mb


def _is_gpu_busy(device: GpuDevice) -> bool:
    condition = device.condition
    if condition.is_exclusive and condition.processes:
        return any(each.computes and (each.memory_mb or _CONTEXT_MB) >= _CONTEXT_MB for each in condition.processes)
    return (condition.utilisation or 0) >= _WORKING


def _put_bounded(table: dict[int, _Value], fence: int, value: _Value) -> None:
    table.pop(fence, None)
    table[fence] = value
    if len(table) > _REMEMBERED:
        del table[next(iter(table))]
