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

# Maximum number of addresses tracked. In a large cluster, only ring neighbours hear two nodes often enough to notice.
_MAX_ADDRESSES = 64
# Number of alternations between the same two senders that prove an address conflict. A single late message from a
# process that has exited causes three.
_TURNS = 4

_Process = tuple[bytes, int]  # node id and generation


@attrs.define
class _AddressSenders:
    """The last two processes that were heard with one address."""

    last: _Process
    before: _Process | None = None
    turns: int = 0
    """How often in a row the sender has alternated between the processes `last` and `before`."""
    reported_at: float = NEVER


class AddressConflictDetector:
    """Detects two processes that take turns in sending under the same advertised address."""

    def __init__(self) -> None:
        self._senders: dict[Address, _AddressSenders] = {}
        self._reports = RateLimit(1)

    def find_conflicting_node(self, status: MemberStatus, now: float) -> bytes | None:
        """Records the sender of a message. Returns the id of another running node with the same address.

        Returns None if there is no conflict, or if the conflict was reported within the last minute.
        """
        if status.address is None:
            return None
        process = status.node_id, status.generation
        senders = self._senders.get(status.address) or _AddressSenders(process)
        put_bounded(self._senders, status.address, senders, _MAX_ADDRESSES)
        other = senders.last
        if process == other:
            return None
        if process == senders.before:
            senders.turns += 1
        else:
            senders.turns = 1
        senders.last, senders.before = process, other
        if senders.turns < _TURNS:
            return None
        was_reported_recently = now - senders.reported_at < LOG_INTERVAL_SECONDS
        if was_reported_recently or not self._reports.try_acquire(now):
            return None
        senders.reported_at = now
        return other[0]
