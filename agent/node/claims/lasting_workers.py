"""`LastingWorkers`: stores the supervised workers that serve on this node's GPUs, so that a reboot keeps their room.

A job may have waited for such a GPU for days. It would get it after a reboot, because its queue asks sooner than a
supervisor can. The file of the claims cannot tell: a shutdown releases them, and a loss of power may damage it.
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
# Seconds for which a worker stays stored after its end, or its supervisor's. A shutdown ends both before the agent.
SHUTDOWN_SECONDS = 300.0


class LastingWorkers:
    """`before_reboot`: the claims of those that the last boot has stored."""

    def __init__(self, state: StateDirectory | None, clock: Clock) -> None:
        self._state, self._clock = state, clock
        claims, has_rebooted = load_checked(state, _FILE, self._decode) or ([], False)
        self.before_reboot: Sequence[Claim] = claims if has_rebooted else ()
        self._seen = {claim.fence: (claim, clock.unix()) for claim in claims}

    def __len__(self) -> int:
        return len(self._seen)

    def _decode(self, value: Any) -> tuple[list[Claim], bool]:
        return [Claim.from_plain(row) for row in value["claims"][:MAX_CLAIMS]], self._clock.has_rebooted(value)

    async def note(self, serving: Sequence[Claim]) -> None:
        """Takes the workers that serve now, and stores a change."""
        before, now = self._seen, self._clock.unix()
        self._seen = {claim.fence: (claim, now) for claim in serving}
        if self._seen.keys() <= before.keys():  # a new one shows that this is no shutdown, and may have their room
            recent = {fence: (claim, at) for fence, (claim, at) in before.items() if now < at + SHUTDOWN_SECONDS}
            self._seen = recent | self._seen
        if self._state is None or self._seen.keys() == before.keys():
            return
        value = {**self._clock.boot_ids, "claims": [claim.to_plain() for claim, _ in self._seen.values()]}
        await write_in_thread(self._state.save_or_keep, _FILE, value)
