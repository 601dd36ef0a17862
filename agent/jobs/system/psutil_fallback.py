"""Asks psutil what Linux shows in /proc. Without root, macOS tells most of it only for the user's own processes.

Never import this module on Linux, where psutil would only cost each keeper time and memory.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import Any

import psutil

from .process_entry import ProcessEntry

ESTABLISHED, LISTENING = psutil.CONN_ESTABLISHED, psutil.CONN_LISTEN
all_pids = psutil.pids


def read_proc_file(pid: int | str, name: str) -> bytes:
    """Returns `cmdline` or `environ` in the format of proc(5); nothing for any other file."""
    if isinstance(pid, int):
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            if name == "cmdline":
                return os.fsencode("\0".join([*process.cmdline(), ""]))
            if name == "environ":
                return os.fsencode("\0".join(map("=".join, process.environ().items())))
    return b""


def process_entry(pid: int) -> ProcessEntry | None:
    """Returns None if the process has exited."""
    with contextlib.suppress(psutil.Error, OSError):
        process, cpu_s = psutil.Process(pid), 0.0
        with contextlib.suppress(psutil.AccessDenied):  # a setuid program still links its children to the job
            cpu_s = sum(process.cpu_times()[:2])
        born = int(process.create_time() * os.sysconf("SC_CLK_TCK"))
        is_zombie = process.status() == psutil.STATUS_ZOMBIE
        return ProcessEntry(parent=process.ppid(), group=os.getpgid(pid), born=born, cpu_s=cpu_s, is_zombie=is_zombie)
    return None


def tcp_sockets(state: str, pids: Iterable[int] | None = None) -> Iterator[Any]:
    """Yields the sockets of these processes, or of all that this user may examine. The system's table needs root."""
    for pid in all_pids() if pids is None else pids:
        with contextlib.suppress(psutil.Error, OSError):
            process: Any = psutil.Process(pid)
            sockets = getattr(process, "net_connections", None) or process.connections  # renamed in psutil 6.0
            yield from (each for each in sockets("tcp") if each.status == state)


def interface_with_address(host: str) -> bytes:
    names = (name for name, addresses in psutil.net_if_addrs().items() for each in addresses if each.address == host)
    return os.fsencode(next(names, ""))
