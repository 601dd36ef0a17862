"""Measures what a job uses, warns of a misuse of GPUs while it runs, and adds the figures to its result.

The keeper measures main memory and CPU time itself. The figures of GPUs come from the agent: with each renewal of the
lease, and in the response to the release.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ...errors import ShoalError
from ..lifecycle.memory import MemoryMonitor
from ..model.keeper_messages import FAILED, CopyEnded, ProcessUse, unclaimed_gpu_use_warning
from ..model.use import gpu_overuse_warning

if TYPE_CHECKING:
    from ...client.methods.holding import Lease
    from ..claiming.agent_client import JobClient
    from ..model.spec import CopyLaunch
    from .command import RunningCommand

# Maximum length of the text about a shortage of GPU memory, which must fit into the job's status file.
_MAX_SHORTAGE_CHARACTERS = 500


class UseReporter:
    """Reports the use of one keeper's command. The keeper polls `memory`. `warn` writes to the job's standard error."""

    def __init__(self, launch: CopyLaunch, lease: Lease, warn: Callable[[str], object], *, is_server: bool) -> None:
        self._launch = launch
        self._lease = lease
        self._warn = warn
        self.memory: MemoryMonitor = MemoryMonitor(launch.claim.get("memory_mb", 0), is_server=is_server)
        self._has_warned_of_stray_gpus = False
        self._has_warned_of_gpu_overuse = False

    def measure_running(self, command: RunningCommand) -> ProcessUse:
        """Returns what the command has used so far. Another thread may call this."""
        return self._measure(command, self.memory.pids)

    def _measure(self, command: RunningCommand, living_pids: Sequence[int]) -> ProcessUse:
        if command.containers.is_docker_run or self.memory.misses_container:
            return ProcessUse()
        peak_mb = max(command.peak_mb, self.memory.peak_resident_mb)
        return ProcessUse(peak_memory_mb=peak_mb or None, cpus_used=command.mean_cpus(living_pids))

    def warn_of_stray_gpus(self) -> None:
        """Warns once if the agent has seen the job on a GPU that it was not given."""
        if self._lease.stray_gpus and not self._has_warned_of_stray_gpus:
            self._has_warned_of_stray_gpus = True
            self._warn(unclaimed_gpu_use_warning(self._lease.stray_gpus))

    def warn_of_gpu_overuse(self) -> None:
        """Warns once if the agent has seen the job above its share of a GPU's memory."""
        if self._lease.peak_gpu_overuse_mb and not self._has_warned_of_gpu_overuse:
            self._has_warned_of_gpu_overuse = True
            # A queue of 0.19.0 does not say how large the share is.
            if share_mb := self._launch.claim.get("gpu_memory_mb"):
                self._warn(gpu_overuse_warning(share_mb, self._lease.peak_gpu_overuse_mb))

    def with_final_use(self, end: CopyEnded, command: RunningCommand) -> CopyEnded:
        """Returns the result of a command that has exited, with what it has used and any warning about its memory."""
        use = self._measure(command, living_pids=())
        warning = self.memory.memory_overuse_warning(_own_exit_code(end), self._launch.node_name, time.monotonic())
        return end.replace(
            peak_mb=use.peak_memory_mb or 0,
            cpus_used=use.cpus_used,
            gpu_overuse_mb=self._lease.peak_gpu_overuse_mb,
            memory_warning=warning,
        )

    def with_gpu_shortage(self, end: CopyEnded, agent: JobClient) -> CopyEnded:
        """Returns the job's result with who held its GPU memory, if it has failed in a share that others had filled."""
        own = self._launch.claim
        if _own_exit_code(end) and 0 < own.get("gpu_share", 0) < 1:
            with contextlib.suppress(ShoalError):
                for claim in agent.call("claims", {"claim_id": own["claim_id"], "use": True})["claims"]:
                    if claim["fence"] == own["fence"]:
                        return end.replace(gpu_shortage=(claim["gpu_shortage"] or "")[:_MAX_SHORTAGE_CHARACTERS])
        return end


def with_released_gpu_use(end: CopyEnded, release_response: Mapping[str, Any]) -> CopyEnded:
    """Returns the job's result with the figures that the agent has given at the release of the claim."""
    return end.replace(
        peak_gpu_mb=release_response.get("peak_gpu_memory_mb"),
        gpu_overuse_mb=max(end.gpu_overuse_mb, release_response.get("peak_gpu_overuse_mb") or 0),
        gpu_use_percent=release_response.get("gpu_use_percent"),
        strayed=unclaimed_gpu_use_warning(release_response.get("stray_gpus") or ()),
    )


def _own_exit_code(end: CopyEnded) -> int:
    """Returns the exit code if the command exited by itself, or was a server that failed. Otherwise returns 0.

    Only then can a lack of memory be to blame. In other cases, the exit code comes from shoal stopping the command.
    """
    return end.code if end.cause in ("", FAILED) else 0
