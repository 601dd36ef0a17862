"""Looks up the name, the user and the ancestors of each process that a GPU's driver lists.

The NVIDIA and AMD probes call this module at each GPU scan and each measurement.
"""

import re
from collections.abc import Mapping

from ..access.findings import GpuUser, valid_name_or_none
from ..access.probe import ANY_ERROR, ProbeRun
from ..access.reader import MIB

# Maximum number of processes to track per GPU, because each process costs a few reads of /proc. The processes with the
# most GPU memory are kept.
MAX_USERS = 64
# Maximum number of ancestors to look up for a process. A job's process tree is only a few levels deep.
_MAX_ANCESTORS = 16
_PPID_AND_UID = re.compile(r"^PPid:\s+([0-9]{1,10})$.*?^Uid:\s+([0-9]{1,10})", re.MULTILINE | re.DOTALL)
# Matches the status of a process that has a second pid, in a pid namespace of its own.
_HAS_INNER_PID = re.compile(r"^NSpid:\t[0-9]+\t[0-9]", re.MULTILINE)


def read_gpu_processes(
    probe: ProbeRun, compute_bytes: Mapping[int, int | None], graphics_bytes: Mapping[int, int | None]
) -> tuple[GpuUser, ...]:
    """Returns the processes that use the most memory on a GPU, each with its name, uid and ancestors.

    The two mappings give the GPU memory in bytes, by pid, of the compute processes and of the graphics processes.
    """
    sizes = {**graphics_bytes, **compute_bytes}
    largest = sorted(sizes, key=lambda pid: (-(sizes[pid] or 0), pid))[:MAX_USERS]
    return tuple(
        _read_gpu_process(probe, pid, sizes[pid], computes=pid in compute_bytes, draws=pid in graphics_bytes)
        for pid in largest
    )


def _read_gpu_process(probe: ProbeRun, pid: int, gpu_bytes: int | None, *, computes: bool, draws: bool) -> GpuUser:
    status = _read_status(probe, pid)
    parent, uid = _parent_pid_and_uid(status)
    ancestry = [pid]
    while parent > 1 and len(ancestry) <= _MAX_ANCESTORS:
        ancestry.append(parent)
        parent, _ = _parent_pid_and_uid(_read_status(probe, parent))
    name = valid_name_or_none(probe.read_line(f"/proc/{pid}/comm", quiet=ANY_ERROR))
    memory_mb = None if gpu_bytes is None else gpu_bytes // MIB
    return GpuUser(
        pid, memory_mb, computes, uid, tuple(ancestry), draws, name, is_contained=bool(_HAS_INNER_PID.search(status))
    )


def _read_status(probe: ProbeRun, pid: int) -> str:
    return probe.read_text(f"/proc/{pid}/status", quiet=ANY_ERROR) or ""


def _parent_pid_and_uid(status: str) -> tuple[int, int | None]:
    """Returns a process's parent pid and its own uid, or (0, None) if it has exited or is in another container."""
    found = _PPID_AND_UID.search(status)
    return (int(found[1]), int(found[2])) if found else (0, None)


def valid_percent(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= 100 else None
