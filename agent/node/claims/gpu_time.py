"""Counts the GPU seconds that each user has claimed on this node since the agent started, for the metrics."""

from __future__ import annotations

from ....placement.resources.demand import GPUS, MILLI_PER_UNIT
from .table import ClaimTable

# The maximum number of users whose GPU time is reported separately in the metrics. All further users are summed under
# one name. The limit bounds memory use in a cluster without a secret key, where other nodes can make up any number of
# user names.
_MAX_USERS = 256
_OTHER_USERS = "(others)"


class GpuTimeCounter:
    """Adds up the GPU seconds of each user. A claim on a fraction of a GPU counts as that fraction.

    The totals grow while a claim is active. Otherwise a week-long job would show up in the metrics only when it ends.
    """

    def __init__(self) -> None:
        self.seconds_by_user: dict[str, float] = {}
        self._gpus_held_by_users: list[tuple[str, float]] = []
        self._updated_at = 0.0

    def update(self, claims: ClaimTable, now: float) -> None:
        """Charges each user for the GPUs held since the last call, and records who holds GPUs from now on."""
        for user, gpus in self._gpus_held_by_users:
            self.seconds_by_user[user] += gpus * max(0.0, now - self._updated_at)
        self._updated_at = now
        claimed_amounts = claims.amounts_by_account.items()
        self._gpus_held_by_users = [
            (self._register_user_for_metrics(account.name), milli / MILLI_PER_UNIT)
            for (account, pool), milli in claimed_amounts
            if pool == GPUS
        ]

    def _register_user_for_metrics(self, user: str) -> str:
        if user not in self.seconds_by_user and len(self.seconds_by_user) >= _MAX_USERS:
            user = _OTHER_USERS
        self.seconds_by_user.setdefault(user, 0.0)
        return user
