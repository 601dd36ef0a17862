"""Detects that this process was paused (suspend, SIGSTOP, overload) or cut off, and limits what it does afterwards.

After any pause the node accuses nobody until a sync has brought what it missed, or for one sync interval if none
succeeds. After an hour it is also `is_stale`: it tells others only about itself, and uses its rows only as addresses to
ask. This ends with a sync with a node that is not stale. Rows that this sync does not confirm are dropped, because the
others may have forgotten these nodes already.

`Node` reports pauses, `engine/periodic_tasks` runs the check, and both kinds of sync report their end.
"""

from __future__ import annotations

from collections.abc import Iterable

from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.member_table import differing_buckets, hash_bucket_of
from ..values.effects import ChangeKind
from ..wire.items import BUCKETS

STALE_SECONDS = 3600.0


class PauseRecovery:
    """Restricts accusations and gossip after a pause of this node, until its member table is current again."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._in_contact_since: float | None = None

    def record_pause(self, seconds: float, now: float) -> None:
        """Records that this node was paused or cut off for `seconds`."""
        core = self._core
        if core.table.living:
            core.no_accusations_until = now + core.settings.sync_interval
        if seconds >= STALE_SECONDS:
            self._become_stale()

    def _become_stale(self) -> None:
        core = self._core
        self._in_contact_since = None
        if core.is_stale or len(core.table) == 1:
            return
        core.is_stale = True
        core.log_warning("members.stale", members=len(core.table) - 1)
        for node_id in [entry.node_id for entry in core.table if entry is not core.me]:
            core.table.get_for_update(node_id).is_unconfirmed = True

    def check_needs_sync(self, now: float) -> bool:
        """Checks once an interval for a long silence. Returns True while this node should sync with a member."""
        core = self._core
        if core.health.seconds_since_contact(now) >= STALE_SECONDS:
            self._become_stale()
        if core.is_stale:
            self._end_stale_state_if_due(now)
        return core.is_stale or now < core.no_accusations_until

    def _end_stale_state_if_due(self, now: float) -> None:
        """Ends the stale state, keeping all rows, once this node has been in contact with peers for a sync interval.

        When all nodes are stale, as after a night with all machines off, the old rows are as good as any.
        """
        core = self._core
        if core.health.isolated or not core.table.living:
            self._in_contact_since = None
        elif self._in_contact_since is None:
            self._in_contact_since = now
        elif now - self._in_contact_since >= core.settings.sync_interval:
            self._end_stale_state(drop_unconfirmed=False, now=now)

    def confirm_equal_buckets(self, hashes: Iterable[int], *, start: int = 0, stop: int = BUCKETS) -> None:
        """Confirms the entries of each bucket whose hash matches `hashes`, which come from a peer that is not stale."""
        core = self._core
        if not core.is_stale:
            return
        equal = set(range(start, stop)) - differing_buckets(core.table.bucket_hashes, hashes)
        for entry in core.table:
            if entry.is_unconfirmed and hash_bucket_of(entry.node_id) in equal:
                core.table.get_for_update(entry.node_id).is_unconfirmed = False

    def on_sync_complete(self, now: float, *, stale: bool) -> None:
        """Records a complete sync. `stale`: the other node is stale too."""
        self._core.no_accusations_until = NEVER
        if self._core.is_stale and not stale:
            self._end_stale_state(drop_unconfirmed=True, now=now)

    def _end_stale_state(self, *, drop_unconfirmed: bool, now: float) -> None:
        core = self._core
        core.is_stale = False
        for node_id in [entry.node_id for entry in core.table if entry.is_unconfirmed]:
            entry = core.table.get_for_update(node_id)
            entry.is_unconfirmed = False
            if drop_unconfirmed:
                core.table.remove(node_id, now)
                if not entry.is_tombstone:
                    core.report_change(node_id, ChangeKind.FORGOTTEN)
