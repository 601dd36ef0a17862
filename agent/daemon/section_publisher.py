"""Chooses how this node sends its lists of claims and workers: directly to each node, or by slower gossip.

Each of these lists is a *section*, a separately versioned part of the data that a node publishes.

Agents older than `DIRECT_UPDATES_SINCE` pass on every section that they receive, also by anti-entropy. So if even one
member is that old, all nodes fall back to gossip, and limit their rate to what gossip can carry. If a member is older
than `BATCHES_SINCE`, all nodes send whole sections.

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

# The nodes that gossip their claims divide a cluster-wide rate limit among themselves. A node counts as one of them for
# at least this long after its last update.
_MIN_ACTIVE_SENDER_SECONDS = 5.0


class SectionPublisher:
    """Sends this node's frequently changing data, such as its claims, to the other nodes.

    The data is sent directly to each member if all members support that. Otherwise it spreads by gossip.
    """

    def __init__(self, driver: GossipDriver) -> None:
        self._driver = driver
        self._without_direct_updates: set[bytes] = set()
        """The ids of the live members that are too old to receive updates directly, and so need gossip."""
        self._without_batches: set[bytes] = set()
        """The ids of the live members that are too old to read a datagram that bundles several nodes' updates."""
        self._claims_gossiped_at: dict[bytes, float] = {}
        """The time at which each other node last sent its claims by gossip."""

    def publish(self, kind: int, payload: bytes) -> None:
        """Sends a new version of one kind of this node's data, such as its list of claims, to the other nodes.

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
            self._record_supported_update_formats(member.node_id, decode_agent_version(record.payload) or "")
        self._driver.node.use_batches(is_on=not self._without_batches)

    def _record_supported_update_formats(self, node_id: bytes, agent_version: str) -> None:
        for members_without_feature, first_release in (
            (self._without_direct_updates, DIRECT_UPDATES_SINCE),
            (self._without_batches, BATCHES_SINCE),
        ):
            if is_older(agent_version, first_release):
                members_without_feature.add(node_id)
            else:
                members_without_feature.discard(node_id)

    def _sends_claims_by_gossip(self, member: Member) -> bool:
        """Returns True if a member spreads changes of its claims by gossip, because it cannot send them directly.

        Returns False if the member's claims have not changed since its start.
        """
        claims = member.sections.get(SectionKind.CLAIMS)
        if claims is None or claims.version == 1:
            return False
        return bool(self._without_direct_updates) or not self._driver.node.can_publish_directly(claims.payload)

    def count_other_nodes_gossiping_claims(self) -> int:
        """Returns how many other nodes have recently spread changes of their claims by gossip.

        Those nodes share one rate limit with this node. Returns 0 if this node does not send its own claims by gossip.
        """
        # The rate limit makes each node pause between updates. Look back two such pauses further, so that a node that
        # is merely pausing still counts as active.
        since = (
            time.monotonic() - _MIN_ACTIVE_SENDER_SECONDS - 2 * publish_interval_seconds(len(self._claims_gossiped_at))
        )
        self._claims_gossiped_at = {node_id: at for node_id, at in self._claims_gossiped_at.items() if at > since}
        if self._claims_gossiped_at and self._sends_claims_by_gossip(self._driver.node.me):
            return len(self._claims_gossiped_at)
        return 0
