"""Finds two running nodes that advertise one address, as after a cloned disk or a mistake of DHCP.

Two members with one address prove nothing: a node that was installed again has a new id, and DHCP hands on the address
of a dead machine. But then the earlier one stays silent. Two that run take turns as senders, because both can send,
although only one of them receives.

`NodeCore` tells it the sender of each message.
"""

from __future__ import annotations

import attrs

from ..values.member import Address, MemberStatus
from .member_entry import NEVER
from .rate_limits import LOG_INTERVAL_SECONDS, RateLimit, put_bounded

# Maximum number of addresses watched for conflicts. A few suffice: in a large cluster, a node hears often enough to
# notice a conflict only from the few members whose ids are next to its own.
_MAX_ADDRESSES = 64
# Number of alternations between the same two senders that prove an address conflict. A single late message from a
# process that has exited causes three.
_MIN_ALTERNATIONS = 4

_Process = tuple[bytes, int]  # node id and generation


@attrs.define
class _AddressSenders:
    """The last two processes that were heard with one address."""

    last: _Process
    before: _Process | None = None
    alternations: int = 0
    """How often in a row the sender has alternated between the processes `last` and `before`."""
    reported_at: float = NEVER


class AddressConflictDetector:
    """Detects two processes that take turns in sending under the same advertised address."""

    def __init__(self) -> None:
        self._senders: dict[Address, _AddressSenders] = {}
        self._reports = RateLimit(1)

    def find_conflicting_node(self, status: MemberStatus, now: float) -> bytes | None:
        """Records the sender of a message, and returns the id of another running node with the same address, if any.

        Two nodes conflict if their messages keep alternating. A conflict is returned at most once a minute per address,
        and once a second in total; otherwise the result is None.
        """
        if status.address is None:
            return None
        process = status.node_id, status.generation
        senders = self._senders.get(status.address) or _AddressSenders(process)
        put_bounded(self._senders, status.address, senders, _MAX_ADDRESSES)
        # Count how often in a row the sender has switched between the same two processes.
        other = senders.last
        if process == other:
            return None
        if process == senders.before:
            senders.alternations += 1
        else:
            senders.alternations = 1
        senders.last, senders.before = process, other
        # Report a conflict only after enough switches, and not too often.
        if senders.alternations < _MIN_ALTERNATIONS:
            return None
        was_reported_recently = now - senders.reported_at < LOG_INTERVAL_SECONDS
        if was_reported_recently or not self._reports.try_acquire(now):
            return None
        senders.reported_at = now
        return other[0]
