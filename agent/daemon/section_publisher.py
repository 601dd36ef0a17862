"""Chooses how this node's claims and runtimes reach the other nodes: by direct updates, or by rate-limited gossip.

An agent before `DIRECT_UPDATES_SINCE` relays every section that it hears, also by anti-entropy. So one such member
makes all nodes use gossip, at the rate that it can carry. A member before `BATCHES_SINCE` makes them send whole
sections.

`parts` publishes through it, and `cluster/node_observer` feeds it.
"""

from __future__ import annotations

import time

from ...capabilities.record.release_features import is_older
from ...gossip.values.effects import Changed
from ...gossip.values.member import Member, SectionKind
from ..net.driver import GossipDriver
from ..node.claims.usage_section import publish_interval_seconds
from ..node.sections import BATCHES_SINCE, DIRECT_UPDATES_SINCE, decode_agent_version

# Seconds for which a node counts as a sender of claims after its last change, at least.
_SENDER_SECONDS = 5.0


class SectionPublisher:
    """Publishes the sections that change often."""

    def __init__(self, driver: GossipDriver) -> None:
        self._driver = driver
        self._older: set[bytes] = set()
        """The living members that do not know direct updates."""
        self._without_batches: set[bytes] = set()
        """The living members that cannot read batches."""
        self._gossiped_at: dict[bytes, float] = {}
        """The time at which each other node last sent its claims by gossip."""

    def publish(self, kind: int, payload: bytes) -> None:
        """Publishes a section of this node. Raises SectionTooLarge."""
        self._driver.publish_section(kind, payload, directly=not self._older)

    def on_member_change(self, change: Changed, member: Member | None) -> None:
        """Notes a member's release, and whether it gossips its claims."""
        if member is None or not member.state.is_living:
            self._older.discard(change.node_id)
            self._without_batches.discard(change.node_id)
            self._gossiped_at.pop(change.node_id, None)
        elif change.section == SectionKind.CLAIMS:
            if member.node_id != self._driver.node.identity.node_id and self._sends_claims_by_gossip(member):
                self._gossiped_at[member.node_id] = time.monotonic()
        elif change.section in (None, SectionKind.RECORD) and (record := member.sections.get(SectionKind.RECORD)):
            version = decode_agent_version(record.payload) or ""
            for older, since in ((self._older, DIRECT_UPDATES_SINCE), (self._without_batches, BATCHES_SINCE)):
                if is_older(version, since):
                    older.add(member.node_id)
                else:
                    older.discard(member.node_id)
        self._driver.node.use_batches(is_on=not self._without_batches)

    def _sends_claims_by_gossip(self, member: Member) -> bool:
        """Returns True if the member's claims have changed since its start, and cannot go by direct updates."""
        claims = member.sections.get(SectionKind.CLAIMS)
        if claims is None or claims.version == 1:
            return False
        return bool(self._older) or not self._driver.node.can_publish_directly(claims.payload)

    def count_claim_senders(self) -> int:
        """Returns the number of other nodes with which this node's claims share the rate limit of gossip.

        A node counts for twice the pause that this number causes, so that a pause alone does not make it look quiet.
        """
        since = time.monotonic() - _SENDER_SECONDS - 2 * publish_interval_seconds(len(self._gossiped_at))
        self._gossiped_at = {node_id: at for node_id, at in self._gossiped_at.items() if at > since}
        return len(self._gossiped_at) if self._gossiped_at and self._sends_claims_by_gossip(self._driver.node.me) else 0
