"""Detects that this process was paused (suspend, SIGSTOP, overload) or cut off, and limits what it does afterwards.

After any pause the node suspects nobody until a sync has brought what it missed, or for one sync interval if none
succeeds. After an hour it is also *stale* (`is_stale`): it tells others only about itself, and uses its rows only as
addresses to contact. This ends with a sync with a node that is not stale. Rows that this sync does not confirm are
dropped, because the others may have forgotten these nodes already.

`Node` reports pauses, `engine/periodic_tasks` runs the check, and both kinds of sync report their end.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.member_table import differing_buckets, hash_bucket_of
from ..values.effects import ChangeKind
from ..wire.items import BUCKETS

# After a pause or silence of this length, this node treats its member table as stale, and stops gossiping it.
STALE_SECONDS = 3600.0


class PauseRecovery:
    """Restricts suspicions and gossip after a pause of this process, until its member table is current again."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._in_contact_since: float | None = None

    def record_pause(self, seconds: float, now: float) -> None:
        """Records that this node was paused or cut off for `seconds`."""
        core = self._core
        if core.table.living:
            core.no_accusations_until = now + core.settings.sync_interval
        if seconds >= STALE_SECONDS:
            self._mark_table_stale()

    def _mark_table_stale(self) -> None:
        """Marks the member table as outdated, and flags every other member as needing confirmation by a peer."""
        core = self._core
        self._in_contact_since = None
        if core.is_stale or len(core.table) == 1:
            return
        core.is_stale = True
        core.log_warning("members.stale", members=len(core.table) - 1)
        for node_id in [entry.node_id for entry in core.table if entry is not core.me]:
            core.table.get_for_update(node_id).is_unconfirmed = True

    def needs_sync_after_pause(self, now: float) -> bool:
        """Returns True if this node should fetch a peer's member table, to catch up after a pause.

        Called once per probe interval. Also marks the table as outdated after an hour without packets, and removes that
        mark once peers have been reachable for long enough.
        """
        core = self._core
        if core.health.seconds_since_contact(now) >= STALE_SECONDS:
            self._mark_table_stale()
        if core.is_stale:
            self._trust_table_again_if_due(now)
        return core.is_stale or now < core.no_accusations_until

    def _trust_table_again_if_due(self, now: float) -> None:
        """Stops treating the member table as outdated once peers have been reachable for `sync_interval`.

        By then, a peer with a current table would normally have refreshed it. If all tables are outdated, as after a
        night with all machines off, this one is as good as any.
        """
        core = self._core
        if core.health.isolated or not core.table.living:
            self._in_contact_since = None
        elif self._in_contact_since is None:
            self._in_contact_since = now
        elif now - self._in_contact_since >= core.settings.sync_interval:
            self._end_stale_state(drop_unconfirmed=False, now=now)

    def confirm_members_with_matching_hashes(
        self, hashes: Iterable[int], *, start: int = 0, stop: int = BUCKETS
    ) -> None:
        """After a long pause, marks the members on which a peer's table agrees as still valid, so that they are kept.

        `hashes` has the peer's hash for each part (bucket) of the table. Only the buckets in `range(start, stop)` are
        compared. The peer's own table must be current.
        """
        core = self._core
        if not core.is_stale:
            return
        equal = set(range(start, stop)) - differing_buckets(core.table.bucket_hashes, hashes)
        for entry in core.table:
            if entry.is_unconfirmed and hash_bucket_of(entry.node_id) in equal:
                core.table.get_for_update(entry.node_id).is_unconfirmed = False

    def on_sync_complete(self, now: float, *, stale: bool) -> None:
        """Lets this node suspect members again after a pause, now that it has exchanged member tables with a peer.

        Also marks an outdated table as current, unless `stale` says that the peer's table was outdated too.
        """
        self._core.no_accusations_until = NEVER
        if self._core.is_stale and not stale:
            self._end_stale_state(drop_unconfirmed=True, now=now)

    def _end_stale_state(self, *, drop_unconfirmed: bool, now: float) -> None:
        """Marks the table as current again. With `drop_unconfirmed`, removes the members that no peer has confirmed."""
        core = self._core
        core.is_stale = False
        for node_id in [entry.node_id for entry in core.table if entry.is_unconfirmed]:
            entry = core.table.get_for_update(node_id)
            entry.is_unconfirmed = False
            if drop_unconfirmed:
                core.table.remove(node_id, now)
                if not entry.is_tombstone:
                    core.report_change(node_id, ChangeKind.FORGOTTEN)
