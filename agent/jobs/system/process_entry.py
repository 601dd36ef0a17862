"""Defines `ProcessEntry`, which describes one process in the operating system's process table."""

from typing import NamedTuple


class ProcessEntry(NamedTuple):
    """A snapshot of one process. Outside Linux, `is_active` and `is_fork` are always False."""

    parent: int
    group: int
    born: int
    """The time at which the process started, in clock ticks."""
    cpu_s: float
    is_zombie: bool
    is_active: bool = False
    """True if the process is running, or is waiting for a CPU or for disk I/O."""
    is_fork: bool = False
    """True if the process has not executed a new program since it was forked."""
