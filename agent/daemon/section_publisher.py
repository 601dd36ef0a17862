"""Chooses whether this node's claims and runtimes are sent directly to each node, or by rate-limited gossip.

Claims and runtimes are each a section, which is one separately versioned part of the data that a node gossips.

An agent older than release `DIRECT_UPDATES_SINCE` relays every section that it receives, also by anti-entropy. So a
single such member makes all nodes fall back to gossip, at the rate that gossip can carry. A member older than
`BATCHES_SINCE` makes all nodes send whole sections.

`parts.py` publishes through this module, and `cluster/node_observer.py` reports member changes to it.
"""

from __future__ import annotations

import time

from ...capabilities.record.release_features import is_older
from ...gossip.values.effects import Changed
from ...gossip.values.member import Member, SectionKind
from ..net.driver import GossipDriver
from ..node.claims.usage_section import publish_interval_seconds
from ..node.sections import BATCHES_SINCE, DIRECT_UPDATES_SINCE, decode_agent_version

# A node counts as sharing gossip's bandwidth for at least this long after it last gossiped its claims.
_MIN_ACTIVE_SENDER_SECONDS = 5.0


class SectionPublisher:
    """Publishes this node's frequently changing data, by direct updates if all members support them, or by gossip."""

    def __init__(self, driver: GossipDriver) -> None:
        self._driver = driver
        self._without_direct_updates: set[bytes] = set()
        """The ids of the alive or suspect members whose release is too old to support direct updates."""
        self._without_batches: set[bytes] = set()
        """The ids of the alive or suspect members whose release is too old to read batched updates."""
        self._claims_gossiped_at: dict[bytes, float] = {}
        """The time at which each other node last sent its claims by gossip."""

    def publish(self, kind: int, payload: bytes) -> None:
        """Sends a new version of one section of this node's gossiped data to the other nodes.

        Raises:
            SectionTooLarge: the payload exceeds the size limit.
        """
        self._driver.publish_section(kind, payload, directly=not self._without_direct_updates)

    def on_member_change(self, change: Changed, member: Member | None) -> None:
        """Tracks which update formats a member's release supports, and when the member last gossiped its claims."""
        if member is None or not member.state.is_living:
            self._without_direct_updates.discard(change.node_id)
            self._without_batches.discard(change.node_id)
            self._claims_gossiped_at.pop(change.node_id, None)
        elif change.section == SectionKind.CLAIMS:
            if member.node_id != self._driver.node.identity.node_id and self._sends_claims_by_gossip(member):
                self._claims_gossiped_at[member.node_id] = time.monotonic()
        elif change.section in (None, SectionKind.RECORD) and (record := member.sections.get(SectionKind.RECORD)):
            # The member's state or labels have changed, so check again which release it runs.
            version = decode_agent_version(record.payload) or ""
            for members_without_feature, first_release in (
                (self._without_direct_updates, DIRECT_UPDATES_SINCE),
                (self._without_batches, BATCHES_SINCE),
            ):
                if is_older(version, first_release):
                    members_without_feature.add(member.node_id)
                else:
                    members_without_feature.discard(member.node_id)
        self._driver.node.use_batches(is_on=not self._without_batches)

    def _sends_claims_by_gossip(self, member: Member) -> bool:
        """Returns True if the member's claims have changed since it started, and cannot be sent as direct updates."""
        claims = member.sections.get(SectionKind.CLAIMS)
        if claims is None or claims.version == 1:
            return False
        return bool(self._without_direct_updates) or not self._driver.node.can_publish_directly(claims.payload)

    def count_other_nodes_gossiping_claims(self) -> int:
        """Returns how many other nodes have recently gossiped their claims, and so share gossip's rate limit.

        Returns 0 if this node's own claims are not sent by gossip.
        """
        # Extend the time window by two publishing intervals, so that a node that is only waiting for its next turn to
        # publish does not appear idle.
        since = (
            time.monotonic() - _MIN_ACTIVE_SENDER_SECONDS - 2 * publish_interval_seconds(len(self._claims_gossiped_at))
        )
        self._claims_gossiped_at = {node_id: at for node_id, at in self._claims_gossiped_at.items() if at > since}
        if self._claims_gossiped_at and self._sends_claims_by_gossip(self._driver.node.me):
            return len(self._claims_gossiped_at)
        return 0
