"""Uses psutil to get the information that Linux has in /proc.

Without root, macOS reveals most of that information only for the user's own processes.

Never import this module on Linux, where psutil would only add start time and memory to every job.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import psutil

from .process_entry import ProcessEntry

ESTABLISHED = psutil.CONN_ESTABLISHED
LISTENING = psutil.CONN_LISTEN
all_pids: Callable[[], list[int]] = psutil.pids


def read_proc_file(pid: int | str, name: str) -> bytes:
    """Emulates the files /proc/PID/cmdline and /proc/PID/environ. Returns b"" for any other file."""
    if isinstance(pid, int):
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            if name == "cmdline":
                return os.fsencode("\0".join([*process.cmdline(), ""]))
            if name == "environ":
                return os.fsencode("\0".join(map("=".join, process.environ().items())))
    return b""


def process_entry(pid: int) -> ProcessEntry | None:
    """Returns a snapshot of the process, or None if the process has exited."""
    with contextlib.suppress(psutil.Error, OSError):
        process = psutil.Process(pid)
        cpu_s = 0.0
        # Return a setuid process even though its CPU time is unreadable, because it connects its children to the job.
        with contextlib.suppress(psutil.AccessDenied):
            cpu_s = sum(process.cpu_times()[:2])
        born = int(process.create_time() * os.sysconf("SC_CLK_TCK"))
        is_zombie = process.status() == psutil.STATUS_ZOMBIE
        return ProcessEntry(parent=process.ppid(), group=os.getpgid(pid), born=born, cpu_s=cpu_s, is_zombie=is_zombie)
    return None


def tcp_sockets(state: str, pids: Iterable[int] | None = None) -> Iterator[Any]:
    """Yields the TCP sockets in this state that belong to `pids`, or by default to any process the user may inspect.

    It queries each process separately, because only root can read the system-wide table of sockets.
    """
    for pid in all_pids() if pids is None else pids:
        with contextlib.suppress(psutil.Error, OSError):
            process: Any = psutil.Process(pid)
            # psutil 6.0 renamed the method `connections` to `net_connections`.
            list_sockets = getattr(process, "net_connections", None) or process.connections
            yield from (entry for entry in list_sockets("tcp") if entry.status == state)


def interface_with_address(host: str) -> bytes:
    names = (name for name, addresses in psutil.net_if_addrs().items() for entry in addresses if entry.address == host)
    return os.fsencode(next(names, ""))


def mounts() -> list[tuple[bytes, bytes]]:
    """Returns the mount point and the type of each file system."""
    return [(os.fsencode(mount.mountpoint), mount.fstype.encode()) for mount in psutil.disk_partitions(all=True)]
