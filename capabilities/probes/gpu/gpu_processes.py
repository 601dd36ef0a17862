"""Finds out who uses a GPU: the user and the ancestors of each process that its driver lists.

The probes of NVIDIA and AMD call it at each look and each measurement.
"""

import re
from collections.abc import Mapping

from ..access.findings import GpuUser, valid_name_or_none
from ..access.probe import ANY_ERROR, ProbeRun
from ..access.reader import MIB

# Limit of the processes of one GPU that are followed, the largest first. Each costs a few reads of /proc.
MAX_USERS = 64
# Limit of a process's ancestors. A job's tree is a few levels deep.
_MAX_ANCESTORS = 16
_ORIGIN = re.compile(r"^PPid:\s+([0-9]{1,10})$.*?^Uid:\s+([0-9]{1,10})", re.MULTILINE | re.DOTALL)


def read_gpu_processes(
    probe: ProbeRun, computing: Mapping[int, int | None], drawing: Mapping[int, int | None]
) -> tuple[GpuUser, ...]:
    """Returns the processes that have these numbers of bytes on a GPU, each with its user and its ancestors."""
    sizes = {**drawing, **computing}
    largest = sorted(sizes, key=lambda pid: (-(sizes[pid] or 0), pid))[:MAX_USERS]
    return tuple(
        _read_gpu_process(probe, pid, sizes[pid], computes=pid in computing, draws=pid in drawing) for pid in largest
    )


def _read_gpu_process(probe: ProbeRun, pid: int, size: int | None, *, computes: bool, draws: bool) -> GpuUser:
    line, (parent, uid) = [pid], _parent_pid_and_uid(probe, pid)
    while parent > 1 and len(line) <= _MAX_ANCESTORS:
        line.append(parent)
        parent, _ = _parent_pid_and_uid(probe, parent)
    name = valid_name_or_none(probe.read_line(f"/proc/{pid}/comm", quiet=ANY_ERROR))
    return GpuUser(pid, None if size is None else size // MIB, computes, uid, tuple(line), draws, name)


def _parent_pid_and_uid(probe: ProbeRun, pid: int) -> tuple[int, int | None]:
    """Returns the parent and the user of a process; 0 and None if it is gone or in another container."""
    found = _ORIGIN.search(probe.read_text(f"/proc/{pid}/status", quiet=ANY_ERROR) or "")
    return (int(found[1]), int(found[2])) if found else (0, None)


def valid_percent(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= 100 else None
