"""Finds two running nodes that claim one address, as after a cloned disk or a mistake of DHCP.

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

# Limit of remembered addresses. In a large cluster, only the neighbours on the ring hear two nodes often enough.
_MAX_ADDRESSES = 64
# Changes between the same two senders that prove a conflict. One late message of an ended process causes three.
_TURNS = 4

_Process = tuple[bytes, int]  # node id and generation


@attrs.define
class _AddressSenders:
    """The last two processes that were heard with one address."""

    last: _Process
    before: _Process | None = None
    turns: int = 0
    reported_at: float = NEVER


class AddressConflictDetector:
    """The latest senders, by the address that they claim."""

    def __init__(self) -> None:
        self._senders: dict[Address, _AddressSenders] = {}
        self._reports = RateLimit(1)

    def find_conflicting_node(self, status: MemberStatus, now: float) -> bytes | None:
        """Notes a message of a member. Returns the id of another running node with its address, once a minute."""
        if status.address is None:
            return None
        process = status.node_id, status.generation
        senders = self._senders.get(status.address) or _AddressSenders(process)
        put_bounded(self._senders, status.address, senders, _MAX_ADDRESSES)
        other = senders.last
        if process == other:
            return None
        senders.turns = senders.turns + 1 if process == senders.before else 1
        senders.last, senders.before = process, other
        if (
            senders.turns < _TURNS
            or now - senders.reported_at < LOG_INTERVAL_SECONDS
            or not self._reports.try_acquire(now)
        ):
            return None
        senders.reported_at = now
        return other[0]
