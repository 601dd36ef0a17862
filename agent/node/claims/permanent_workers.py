"""Saves which supervised workers are running on this node's GPUs, so that they get their GPUs back after a reboot.

A supervised worker is a long-running server that another process, its supervisor, restarts when it ends. After a
reboot, queued jobs ask for GPUs sooner than a supervisor can, so a job would otherwise take the worker's GPU. The list
has its own file, because the file of claims may not survive: a shutdown releases the claims, and a power failure may
damage that file.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ....placement.resources.usage import MAX_CLAIMS
from ..clock import Clock
from ..state.directory import StateDirectory, load_checked
from ..state.threads import write_in_thread
from .claim import Claim

_FILE = "lasting"
# Seconds for which a worker stays listed in `_FILE` after the worker, or the process that restarts it, has stopped. The
# file says which workers get their GPUs back after a reboot. During a shutdown, workers stop before the agent does, so
# without this delay the agent would empty the file just before the reboot.
SHUTDOWN_SECONDS = 300.0


class PermanentWorkersFile:
    """Reads and writes the file that lists the claims of this node's automatically restarted workers (servers).

    `before_reboot` holds the claims from that file if the machine has rebooted since the file was written. Otherwise it
    is empty.
    """

    def __init__(self, state: StateDirectory | None, clock: Clock) -> None:
        self._state, self._clock = state, clock
        claims, has_rebooted = load_checked(state, _FILE, self._decode) or ([], False)
        self.before_reboot: Sequence[Claim] = claims if has_rebooted else ()
        self._seen = {claim.fence: (claim, clock.unix()) for claim in claims}

    def __len__(self) -> int:
        return len(self._seen)

    def _decode(self, value: Any) -> tuple[list[Claim], bool]:
        return [Claim.from_plain(row) for row in value["claims"][:MAX_CLAIMS]], self._clock.has_rebooted(value)

    async def save_if_changed(self, serving: Sequence[Claim]) -> None:
        """Records the workers that are serving now, and writes the file if the set of workers has changed."""
        before, now = self._seen, self._clock.unix()
        self._seen = {claim.fence: (claim, now) for claim in serving}
        # Keep recently stopped workers in the file, because they may have stopped for a reboot and will then need their
        # GPUs back. But drop them if a new worker has appeared: the machine is then not shutting down, and the new
        # worker may have taken over their GPUs.
        if self._seen.keys() <= before.keys():
            recent = {fence: (claim, at) for fence, (claim, at) in before.items() if now < at + SHUTDOWN_SECONDS}
            self._seen = recent | self._seen
        if self._state is None or self._seen.keys() == before.keys():
            return
        value = {**self._clock.boot_ids, "claims": [claim.to_plain() for claim, _ in self._seen.values()]}
        await write_in_thread(self._state.save_or_queue, _FILE, value)
