"""Reads how busy each GPU is, and which processes use it. Only NVIDIA's and AMD's drivers report this.

`gpu_check` calls it on demand, never periodically.
"""

import contextlib
import pwd
import re
from collections.abc import Mapping, Sequence

import attrs

from ..access.findings import DetectedGpu, readable
from ..access.nvml import NvmlFault
from ..access.probe import ANY_ERROR, ProbeRun
from ..access.reader import MIB
from . import amd, nvidia

# Limit of processes listed for a GPU, the largest first. The answer for 32 GPUs must fit into one call between nodes.
MAX_PROCESSES = 16


@attrs.frozen
class GpuProcess:
    """A process that uses a GPU. User and name are unknown for a process of another container."""

    pid: int
    user: str | None = None
    name: str | None = None
    memory_mb: int | None = None


@attrs.frozen
class Activity:
    """The use of one GPU. `utilisation`: percent of the time in which it computed; unknown for slices."""

    utilisation: int | None = None
    processes: tuple[GpuProcess, ...] = ()


def read_activity(probe: ProbeRun, gpus: Sequence[DetectedGpu]) -> dict[DetectedGpu, Activity]:
    """Returns the activity of those GPUs whose drivers answer."""
    found = {gpu: _of_amd(probe, gpu) for gpu in gpus if gpu.vendor == "amd"}
    if own := {gpu.identity: gpu for gpu in gpus if gpu.vendor == "nvidia"}:
        from .nvml_session import uses

        with contextlib.suppress(NvmlFault), nvidia.session(probe):
            for identity, percent, memory in uses(probe):
                if identity in own:
                    found[own[identity]] = _activity(probe, percent, memory)
    return found


def _of_amd(probe: ProbeRun, gpu: DetectedGpu) -> Activity:
    return _activity(probe, amd.utilisation(probe, gpu), amd.bytes_by_process(probe, gpu.kfd_id) or {})


def _activity(probe: ProbeRun, percent: int | None, memory: Mapping[int, int | None]) -> Activity:
    largest = sorted(memory, key=lambda pid: (-(memory[pid] or 0), pid))[:MAX_PROCESSES]
    processes = tuple(_process(probe, pid, memory[pid]) for pid in largest)
    return Activity(percent, processes)


def _process(probe: ProbeRun, pid: int, size: int | None) -> GpuProcess:
    uid = re.search(r"^Uid:\s+([0-9]{1,10})", probe.text(f"/proc/{pid}/status", quiet=ANY_ERROR) or "", re.MULTILINE)
    name = readable(probe.line(f"/proc/{pid}/comm", quiet=ANY_ERROR))
    return GpuProcess(pid, uid and _user_name(uid[1]), name, None if size is None else size // MIB)


def _user_name(uid: str) -> str:
    try:
        return pwd.getpwuid(int(uid)).pw_name
    except (KeyError, OverflowError):
        return uid
