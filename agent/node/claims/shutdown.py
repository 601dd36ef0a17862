"""`Shutdown`: has the keepers of this machine stop their jobs, before systemd signals all processes at once.

A cancel would not do, because a cancelled job is not retried. A cordon would outlast the boot. So nothing is stored.
"""

from __future__ import annotations

from collections.abc import Callable

import trio


class Shutdown:
    """`keepers`: the number of keepers for which a shutdown waits."""

    def __init__(self) -> None:
        self.keepers: int = 0
        self._stop, self._kill = trio.Event(), trio.Event()

    @property
    def has_begun(self) -> bool:
        return self._stop.is_set()

    def stop_jobs(self, *, kill: bool) -> None:
        """Tells the keepers. Without keepers, nothing changes, and the agent goes on granting claims."""
        if self.keepers:
            self._stop.set()
            if kill:
                self._kill.set()

    def order(self) -> dict[str, str]:
        """Returns the field that tells a keeper what to do with its job."""
        if not self.has_begun:
            return {}
        return {"shutdown": "kill" if self._kill.is_set() else "stop"}

    async def follow(self, changed: Callable[[], None]) -> None:
        """Calls `changed` at each new `order`."""
        for event in (self._stop, self._kill):
            await event.wait()
            changed()
