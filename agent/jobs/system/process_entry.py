"""`ProcessEntry`: a row of the process table."""

from typing import NamedTuple


class ProcessEntry(NamedTuple):
    """A process. `born`: its start, in clock ticks. Only Linux tells the last two fields."""

    parent: int
    group: int
    born: int
    cpu_s: float
    is_zombie: bool
    is_active: bool = False
    """The process runs, or waits for a CPU or a disk."""
    is_fork: bool = False
