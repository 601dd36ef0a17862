"""Saves which supervised workers are running on this node's GPUs, so that they get their GPUs back after a reboot.

A supervised worker is a long-running server that another process, its supervisor, restarts when it exits. After a
reboot, queued jobs ask for GPUs sooner than a supervisor can, so a job would otherwise take the worker's GPU.

The workers are saved in a separate file, because the file of all claims may not survive: a shutdown releases the
claims, and a power failure may damage that file.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ....placement.resources.usage import MAX_CLAIMS
from ..clock import Clock
from ..state.directory import StateDirectory, load_and_decode_state
from ..state.threads import write_in_thread
from .claim import Claim

_FILE_NAME = "lasting"
# Seconds for which a stopped worker stays in the saved list of workers that get their GPUs back after a reboot. During
# a shutdown, workers and their supervisors stop before the agent does. Without this delay, the agent would empty the
# list just before the reboot.
SHUTDOWN_SECONDS = 300.0


class PermanentWorkersFile:
    """Reads and writes the file that lists the workers that should get their GPUs back after a reboot.

    `before_reboot` holds the claims of the listed workers if the machine has rebooted since the file was written, and
    is empty otherwise.
    """

    def __init__(self, state: StateDirectory | None, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        stored = load_and_decode_state(state, _FILE_NAME, self._decode_claims_and_reboot_flag)
        claims, has_rebooted = stored or ([], False)
        self.before_reboot: Sequence[Claim] = claims if has_rebooted else ()
        self._last_seen = {claim.fence: (claim, clock.unix()) for claim in claims}

    def __len__(self) -> int:
        return len(self._last_seen)

    def _decode_claims_and_reboot_flag(self, value: Any) -> tuple[list[Claim], bool]:
        """Returns the claims stored in the file, and whether the machine has rebooted since the file was written."""
        return [Claim.from_plain(row) for row in value["claims"][:MAX_CLAIMS]], self._clock.has_rebooted(value)

    async def save_if_changed(self, worker_claims: Sequence[Claim]) -> None:
        """Records the workers that are serving now, and writes the file if the set of workers has changed."""
        previous = self._last_seen
        now = self._clock.unix()
        self._last_seen = {claim.fence: (claim, now) for claim in worker_claims}

        # During a shutdown, workers stop before the agent does, but must get their GPUs back after the reboot. So keep
        # recently stopped workers in the file.
        #
        # The exception is when a new worker has started. No shutdown is under way then, and the new worker may have
        # taken the GPUs of the stopped workers.
        has_new_worker = not self._last_seen.keys() <= previous.keys()
        if not has_new_worker:
            recently_seen = {
                fence: (claim, seen_at)
                for fence, (claim, seen_at) in previous.items()
                if now < seen_at + SHUTDOWN_SECONDS
            }
            self._last_seen = recently_seen | self._last_seen

        if self._state is None or self._last_seen.keys() == previous.keys():
            return
        contents = {**self._clock.boot_ids, "claims": [claim.to_plain() for claim, _ in self._last_seen.values()]}
        await write_in_thread(self._state.save_or_queue, _FILE_NAME, contents)
