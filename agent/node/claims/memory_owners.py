"""Decides whose memory is on a GPU, from the processes that its driver lists.

The agent may not read the environment of another user's process. So a process belongs to the claim that one of its
ancestors holds. Others, such as those of a container or of ollama's daemon, may belong to the claims that were on the
GPU when they appeared. What remains is foreign.

Pure. `Books` keeps one `MemoryOwners`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ....capabilities.gpu_check import GpuUser
from ....placement.resources.demand import WHOLE
from ....placement.resources.stock import foreign_use
from ..gpus import Device
from .claim import Claim

# Limit of the grants whose holders and peaks are remembered. It is above the ledger's, so ended claims stay a while.
_REMEMBERED = 2048
# A process with less than this many MiB has no context on the GPU. NVIDIA's MPS server takes about 30.
_CONTEXT_MB = 64
# Percent of load from which a GPU works. A desktop causes less.
_WORKING = 30


class ForeignUse(NamedTuple):
    """The use of a GPU that no claim accounts for. `is_working`: it computes, or occupies an exclusive GPU."""

    memory_mb: int
    is_working: bool


class MemoryOwners:
    """Remembers who holds each claim, and which claims each process may belong to. Claims are named by their fences."""

    def __init__(self) -> None:
        self._holders: dict[int, int] = {}
        self._peaks: dict[int, int] = {}
        self._candidates: dict[str, Mapping[int, frozenset[int]]] = {}

    def held_by(self, claim: Claim, pid: int) -> None:
        """Notes the process of this node that has last asked for the claim or renewed it; 0 is unknown."""
        if pid and claim.gpus:
            _remember(self._holders, claim.fence, pid)

    def peak_mb(self, claim: Claim) -> int | None:
        """Returns the most memory that the claim's processes were seen to have on one GPU; None if none was seen."""
        return self._peaks.get(claim.fence)

    def foreign(self, device: Device, claims: Sequence[Claim], before_mb: int) -> ForeignUse:
        """Takes a measurement of a GPU with these claims on it. `before_mb`: the previous result."""
        processes, used_mb = device.condition.processes, device.used_mb
        if not processes and not used_mb:
            self._candidates[device.identity] = {}
            return ForeignUse(before_mb if used_mb is None else 0, is_working=False)
        sizes = {claim.fence: _size_mb(claim, device) for claim in claims}
        is_restart = device.identity not in self._candidates and before_mb > 0
        taken: Counter[int] = Counter()
        strangers: list[GpuUser] = []
        for process, owners, is_sure in self._owners(device, claims, is_restart=is_restart):
            if not owners:
                strangers.append(process)
            elif is_sure and process.memory_mb:
                taken[min(owners)] += process.memory_mb
        for fence, size in taken.items():
            _remember(self._peaks, fence, max(size, self._peaks.get(fence, 0)))
        if used_mb is None:
            return ForeignUse(before_mb, is_working=False)
        # Memory that the list does not explain falls under the formula for drivers without a list.
        unlisted = max(0, used_mb - sum(process.memory_mb or 0 for process in processes))
        known = sum(process.memory_mb or 0 for process in strangers)
        excess = sum(max(0, size - sizes[fence]) for fence, size in taken.items())
        foreign_mb = max(used_mb - sum(sizes.values()), known + excess + foreign_use(unlisted, unlisted, before_mb))
        return ForeignUse(min(used_mb, foreign_mb), foreign_mb > 0 and not claims and _is_working(device))

    def _owners(
        self, device: Device, claims: Sequence[Claim], *, is_restart: bool
    ) -> list[tuple[GpuUser, frozenset[int], bool]]:
        """Returns each process with the claims that it may belong to, and whether that one claim can be blamed."""
        processes, earlier = device.condition.processes, self._candidates.get(device.identity, {})
        users = {claim.fence: claim.uid if claim.adopted_by is None else claim.adopted_by for claim in claims}
        descended = {process.pid: self._above(process, claims) for process in processes}
        supplied = frozenset[int]().union(*descended.values())
        found: list[tuple[GpuUser, frozenset[int], bool]] = []
        candidates: dict[int, frozenset[int]] = {}
        for process in processes:
            own = descended[process.pid]
            # After a restart, nothing says when a process came. If some use was foreign, other users' are.
            new = frozenset(fence for fence, uid in users.items() if not is_restart or uid == process.uid)
            candidates[process.pid] = own or earlier.get(process.pid, new if process.computes else frozenset())
            # A claim whose own processes are on the GPU has not asked another user's daemon to do its work.
            owners = own or frozenset(
                fence
                for fence in candidates[process.pid] & users.keys()
                if fence not in supplied or users[fence] == process.uid
            )
            is_sure = len(owners) == 1 and (bool(own) or process.uid in (users[min(owners)], 0, None))
            found.append((process, owners, is_sure))
        self._candidates[device.identity] = candidates
        return found

    def _above(self, process: GpuUser, claims: Sequence[Claim]) -> frozenset[int]:
        """Returns the claims of the nearest holder among the process and its ancestors."""
        for pid in process.line:
            if fences := [claim.fence for claim in claims if self._holders.get(claim.fence) == pid]:
                return frozenset(fences)
        return frozenset()


def _size_mb(claim: Claim, device: Device) -> int:
    return (device.group.memory_mb or 0) if claim.gpu_milli == WHOLE else claim.gpu_memory_mb


def _is_working(device: Device) -> bool:
    condition = device.condition
    if condition.is_exclusive and condition.processes:
        return any(each.computes and (each.memory_mb or _CONTEXT_MB) >= _CONTEXT_MB for each in condition.processes)
    return (condition.utilisation or 0) >= _WORKING


def _remember(table: dict[int, int], fence: int, value: int) -> None:
    table.pop(fence, None)
    table[fence] = value
    if len(table) > _REMEMBERED:
        del table[next(iter(table))]
