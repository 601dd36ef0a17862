"""`GpuTime`: the GPU seconds that each user has claimed on this node since its agent started. Pure."""

from __future__ import annotations

from ....placement.resources.demand import GPUS, WHOLE
from .table import ClaimTable

# Limit of the users with a series of their own. Without a key, other nodes can make up any number of names.
_MAX_USERS = 256
_OTHERS = "(others)"


class GpuTime:
    """Counts while claims last, so that a job of a week does not appear in one step. A share counts as its part."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._held: list[tuple[str, float]] = []
        self._at = 0.0

    def update(self, claims: ClaimTable, now: float) -> None:
        """Adds the time since the last call, and notes the claims from now on."""
        for user, gpus in self._held:
            self.seconds[user] += gpus * max(0.0, now - self._at)
        self._at = now
        taken = claims.taken.items()
        self._held = [(self._user(account.name), milli / WHOLE) for (account, pool), milli in taken if pool == GPUS]

    def _user(self, user: str) -> str:
        if user not in self.seconds and len(self.seconds) >= _MAX_USERS:
            user = _OTHERS
        self.seconds.setdefault(user, 0.0)
        return user
