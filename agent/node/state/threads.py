"""Runs a write in a thread, because a flush can take seconds, and a node whose loop waits for it is declared dead."""

from collections.abc import Callable
from typing import TypeVar

import trio

Result = TypeVar("Result")


async def write_in_thread(write: Callable[..., Result], *args: object) -> Result:
    """Returns `write(*args)`. A cancellation can prevent the write, but does not abandon one that has begun."""
    # Each write has a limiter of its own. The threads of a host program may hold all tokens of trio's default limiter,
    # and even wait for this write. Callers make one write of a file at a time, which bounds the number of threads.
    limiter = trio.CapacityLimiter(1)
    try:
        return await trio.to_thread.run_sync(write, *args, limiter=limiter)
    except RuntimeError:
        # No thread can start: the process is at its limit, or Python is exiting. Blocking is better than a lost write.
        return write(*args)
