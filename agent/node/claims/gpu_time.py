"""`GpuTime`: the GPU seconds that each user has claimed on this node since its agent started. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from ....placement.resources.demand import WHOLE
from .claim import Claim

# Limit of the users with a series of their own. Without a key, other nodes can make up any number of names.
_MAX_USERS = 256
_OTHERS = "(others)"


class GpuTime:
    """Counts while claims last, so that a job of a week does not appear in one step. A share counts as its part."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._held: list[tuple[str, float]] = []
        self._at = 0.0

    def update(self, claims: Iterable[Claim], now: float) -> None:
        """Adds the time since the last call, and notes the claims from now on."""
        for user, gpus in self._held:
            self.seconds[user] += gpus * max(0.0, now - self._at)
        self._at = now
        self._held = [(self._user(claim), len(claim.gpus) * claim.gpu_milli / WHOLE) for claim in claims if claim.gpus]

    def _user(self, claim: Claim) -> str:
        user = claim.user or str(claim.uid)
        if user not in self.seconds and len(self.seconds) >= _MAX_USERS:
            user = _OTHERS
        self.seconds.setdefault(user, 0.0)
        return user
