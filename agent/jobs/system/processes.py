"""Finds and ends all processes of a command. Outside Linux, `psutil_fallback` stands in for /proc."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import sys
from collections.abc import Container, Iterator, Mapping

from ...protocol import claim_marks
from .. import QUEUE_FLAG, RUNNER_FLAG
from .process_entry import ProcessEntry

if sys.platform != "linux":
    from . import psutil_fallback

_PR_SET_CHILD_SUBREAPER = 36
# Among the flags in /proc/PID/stat: the process was forked, and has executed no program since (linux/sched.h).
_PF_FORKNOEXEC = 0x40


ProcessTable = Mapping[int, ProcessEntry]


def _read_process_entry(pid: int) -> ProcessEntry | None:
    if sys.platform != "linux":
        return psutil_fallback.process_entry(pid)
    fields = read_proc_file(pid, "stat").rpartition(b")")[2].split()  # the program's name, in brackets, can be anything
    if not fields:
        return None
    return ProcessEntry(
        parent=int(fields[1]),
        group=int(fields[2]),
        born=int(fields[19]),
        cpu_s=(int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
        is_zombie=fields[0] == b"Z",
        is_active=fields[0] in (b"R", b"D"),
        is_fork=bool(int(fields[6]) & _PF_FORKNOEXEC),
    )


def _all_pids() -> list[int]:
    if sys.platform != "linux":
        return psutil_fallback.all_pids()
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def all_processes() -> dict[int, ProcessEntry]:
    return {pid: entry for pid in _all_pids() if (entry := _read_process_entry(pid)) is not None}


def process_fingerprint(pid: int) -> str:
    """Returns a text that no other process of this machine has had, also before a reboot; "" if the process is dead."""
    entry = _read_process_entry(pid)
    if entry is None or entry.is_zombie:
        return ""
    return f"{read_proc_file('sys', 'kernel/random/boot_id').decode().strip()} {pid} {entry.born}"


def become_subreaper() -> None:
    """Makes this process the parent of each descendant whose own parent ends.

    A process group is not enough: torchrun and many other launchers start their workers in new sessions.
    """
    if sys.platform == "linux":
        with contextlib.suppress(ImportError):  # Python can be built without ctypes
            import ctypes

            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def own_descendants(excluded_children: Container[int] = ()) -> dict[int, ProcessEntry]:
    """Returns the descendants of this process by pid, parents first, but none below the children `excluded_children`.

    A queue is left out too. A job that submits the next one may have started it, and it must outlive that job.
    """
    everyone, own = all_processes(), os.getpid()
    children = (pid for pid, entry in everyone.items() if entry.parent == own and pid not in excluded_children)
    return with_descendants([pid for pid in children if not _is_queue_process(pid)], everyone)


def with_descendants(roots: list[int], table: ProcessTable) -> dict[int, ProcessEntry]:
    """Returns the roots with all their descendants, parents first."""
    children: dict[int, list[int]] = {}
    for pid, entry in table.items():
        children.setdefault(entry.parent, []).append(pid)
    found = [*roots]
    for pid in found:
        found.extend(children.pop(pid, ()))  # a breadth-first walk
    return {pid: table[pid] for pid in found}


def command_processes(claim_id: str, earlier: ProcessTable) -> dict[int, ProcessEntry]:
    """Returns the processes of this keeper's command, parents first. `earlier`: the result of the last call.

    Only Linux gives orphans to the keeper. Elsewhere they are known by the claim's variable, or from the last call.
    """
    if sys.platform == "linux":
        return own_descendants()
    known, everyone = set(pids_under_claim(claim_id)), all_processes()
    everyone.pop(os.getpid(), None)  # so the command does not count as a descendant of the keeper's own queue
    known |= {pid for pid, entry in everyone.items() if entry.parent == os.getpid()}
    known |= {pid for pid, entry in everyone.items() if pid in earlier and earlier[pid].born == entry.born}
    found = with_descendants([pid for pid in everyone if pid in known and everyone[pid].parent not in known], everyone)
    # A queue's ssh has the variables of a job.
    of_queues = with_descendants([*filter(_is_queue_process, everyone)], everyone)
    return {pid: entry for pid, entry in found.items() if pid not in of_queues and not entry.is_zombie}


def _is_queue_process(pid: int) -> bool:
    return f"\0jobs\0{QUEUE_FLAG}\0".encode() in read_proc_file(pid, "cmdline")


def process_name(pid: int) -> str:
    """Returns the name that `ps` shows, which has 15 characters at most; "" outside Linux."""
    name = os.fsdecode(read_proc_file(pid, "comm")).removesuffix("\n")
    if name == "exe":  # the program has started itself again through /proc/self/exe, as rootless Podman does
        return os.path.basename(process_arguments(pid)[0])
    return name


def process_arguments(pid: int) -> list[str]:
    return os.fsdecode(read_proc_file(pid, "cmdline")).removesuffix("\0").split("\0")


def ignores_signal(pid: int, number: int) -> bool:
    """Returns True if a process ignores the signal, as the background jobs of a script do with SIGINT."""
    return _is_in_signal_mask(pid, b"SigIgn:", number)


def handles_signal(pid: int, number: int) -> bool:
    return _is_in_signal_mask(pid, b"SigCgt:", number)


def handles_or_awaits_signal(pid: int, number: int) -> bool:
    """Returns True if a process handles the signal, or may take it by sigwait(3), which unblocks it while it waits."""
    return (
        handles_signal(pid, number)
        or b"sigtimedwait" in read_proc_file(pid, "wchan")
        or _is_in_signal_mask(pid, b"SigBlk:", number)
    )


def is_waiting_for_child(pid: int) -> bool:
    """Returns True if the main thread of a process sleeps in wait(2)."""
    return read_proc_file(pid, "wchan").partition(b".")[0] in (b"do_wait", b"kernel_wait4", b"kernel_waitid")


def _is_in_signal_mask(pid: int, label: bytes, number: int) -> bool:
    masks = (line.split()[1] for line in read_proc_file(pid, "status").splitlines() if line.startswith(label))
    return bool(int(next(masks, b"0"), 16) >> (number - 1) & 1)


def kill_orphans(keepers: Container[int] = ()) -> None:
    """Kills what a killed keeper has left to this process. `keepers`: the children that are no orphans."""
    while orphans := [pid for pid in own_descendants(keepers) if send_signal(pid, signal.SIGKILL)]:
        for pid in orphans:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def pids_under_claim(claim_id: str) -> Iterator[int]:
    """Yields the processes that have the claim's mark or its `SHOAL_CLAIM`, except a queue and what serves it."""
    variable, spared = f"SHOAL_CLAIM={claim_id}".encode(), {QUEUE_FLAG.encode(), RUNNER_FLAG.encode()}
    marked = set(claim_marks.under_claim(claim_id, os.getuid()))
    for pid in _all_pids():
        is_under = pid in marked or variable in read_proc_file(pid, "environ").split(b"\0")
        if is_under and spared.isdisjoint(read_proc_file(pid, "cmdline").split(b"\0")):
            yield pid


def kill_under_claim(claim_id: str) -> None:
    for pid in pids_under_claim(claim_id):
        send_signal(pid, signal.SIGKILL)


def open_files(pid: int) -> dict[str, str]:
    """Returns the name of each file that a process has open, with its path in /proc/PID/fd."""
    files: dict[str, str] = {}
    with contextlib.suppress(OSError):  # it has ended, or is another user's
        for path in (f"/proc/{pid}/fd/{number}" for number in os.listdir(f"/proc/{pid}/fd")):
            with contextlib.suppress(OSError):
                files[os.readlink(path)] = path
    return files


def open_deleted_file(name: str) -> int | None:
    """Opens a deleted file with this name, if a process still has it open (proc(5): /proc/PID/fd)."""
    for pid in _all_pids():
        for opened, path in open_files(pid).items():
            if opened.endswith(f"/{name} (deleted)"):
                with contextlib.suppress(OSError):
                    return os.open(path, os.O_RDONLY)
    return None


def read_proc_file(pid: int | str, name: str) -> bytes:
    """Returns a file of /proc/PID; nothing if the process has ended, or is another user's."""
    if sys.platform != "linux":
        return psutil_fallback.read_proc_file(pid, name)
    try:
        descriptor = os.open(f"/proc/{pid}/{name}", os.O_RDONLY)  # `open` would double the system calls of a scan
        try:
            return b"".join(iter(lambda: os.read(descriptor, 1 << 16), b""))
        finally:
            os.close(descriptor)
    except OSError:
        return b""


def send_signal(pid: int, number: int) -> bool:
    """Sends a signal to a process, or to the group `-pid`. Returns False if there is none that this user may signal."""
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


class ProcessGroup:
    """A process group that is not signalled any more once it was empty, because its number can then be used again."""

    def __init__(self, leader: int) -> None:
        self.leader: int = leader
        self._exists = True

    def signal(self, number: int) -> bool:
        """Sends a signal to the group. Returns False if the group is empty."""
        self._exists = self._exists and send_signal(-self.leader, number)
        return self._exists


class DeadMansSwitch:
    """Makes the kernel kill a process group when this process ends, also by SIGKILL. Linux only.

    The agent releases a claim as soon as its keeper is dead, and `pkill -9 shoal` leaves no process to clean up.
    PR_SET_PDEATHSIG would reach only the first process of the command. So the keeper holds both ends of a pipe that
    is set to signal-driven I/O, with SIGKILL as the signal: closing either end notifies the owner of the other one
    (fcntl(2): F_SETOWN, F_SETSIG).
    """

    def __init__(self) -> None:
        self._ends = os.pipe()

    def arm_for_own_group(self) -> None:
        """Arms the switch. The forked child calls this before `exec`, so the command never runs without it."""
        if sys.platform == "linux":
            for end in self._ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpgrp())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
