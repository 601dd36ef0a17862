"""Answers peers' TCP requests for this node's member table, and limits their rate.

The reply has the member statuses in those parts of the table (buckets) whose hashes differ. A joining node also gets
the members' published data and load figures. A long reply ends with the bucket at which the next request continues. A
busy node names other members to ask instead.

`engine/dispatch` passes in the requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..state.member_table import differing_buckets, hash_bucket_of
from ..wire import codec as wire
from ..wire import items
from ..wire.messages import MessageFlag, SyncRequest

# A reply with this node's member table ends once the statuses in it exceed this many bytes, so that the receiver can
# merge it quickly. The receiver requests the rest separately.
_MAX_ROW_BYTES_PER_PAGE = wire.MAX_STREAM_BYTES // 2
MAX_ITEMS_BYTES = wire.MAX_STREAM_BYTES - 4096
"""Maximum bytes of member data in a TCP message. It leaves 4 KiB for the header and the table's hashes."""
# Length of the time window in which requests for this node's member table are counted. Requests over the limit are
# redirected to other members, which spreads the load when many nodes join at once.
_RATE_WINDOW_SECONDS = 0.1
_MAX_JOINS_PER_WINDOW = 16
_MAX_SYNCS_PER_WINDOW = 4
_MAX_REDIRECT_MEMBERS = 10  # number of other members that a busy node suggests asking for the member table instead


class SyncServer:
    """Answers peers' TCP requests for this node's member table. Its rate limit also covers such requests over UDP."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._window_started_at = NEVER
        self._served = {False: 0, True: 0}

    def serve_sync(self, message: SyncRequest, host: str, now: float, *, merge: Callable[[], None]) -> bytes:
        """Builds the reply to a request for the member table: the parts that differ, or all for a joining node.

        A busy node replies with other members to ask instead. `host` is the source address of the TCP connection.
        `merge` merges the request into this node's table; a busy node does not call it.
        """
        core = self._core
        joining = bool(message.flags & MessageFlag.JOINING)
        is_first_page = not message.items.cursor
        if is_first_page:
            redirect_rows = self.suggest_other_peers_if_busy(message.sender.node_id, joining=joining, now=now)
            if redirect_rows is not None:
                return wire.pack_message(wire.BUSY, core.sender_status, redirect_rows)
        if joining:
            buckets = set(range(items.BUCKETS))
        else:
            buckets = differing_buckets(core.table.bucket_hashes, message.items.bucket_hashes)
        merge()
        body = [*self._observed_address_item(message, host), *self._build_page(buckets, message, now)]
        flags = MessageFlag.STALE if core.is_stale else 0
        return wire.pack_message(wire.SYNCED, core.sender_status, body, flags=flags)

    def _observed_address_item(self, message: SyncRequest, host: str) -> list[bytes]:
        """Tells a peer from which IP address its request came, if that is not the one that it advertises.

        Returns one packed message item, or none if the two are equal or the advertised address is unknown. The item has
        the advertised port, because a TCP connection does not show the peer's UDP port.
        """
        entry = self._core.table.get(message.sender.node_id)
        advertised = message.items.address if entry is None else entry.status.address
        if advertised is None or advertised[0] == host:
            return []
        return [items.pack_observed_address((host, advertised[1]))]

    def suggest_other_peers_if_busy(self, asker: bytes, *, joining: bool, now: float) -> list[bytes] | None:
        """Rate-limits requests for the member table.

        Returns None to accept the request. Otherwise returns the packed statuses of other members to ask instead.
        """
        core = self._core
        # Also reject requests while this node is still downloading its own table. A joining node would get an
        # incomplete table, and any other peer would needlessly upload all the entries that are still missing here.
        if not core.is_loading_table and not self._count_request_and_check_limit(joining=joining, now=now):
            core.count("joins served" if joining else "syncs served")
            return None
        core.count("syncs refused busy")
        drawn = core.table.entries(core.table.living.sample(core.rng, _MAX_REDIRECT_MEMBERS + 1))
        suggested = [entry for entry in drawn if entry.node_id != asker]
        return [*map(core.table.packed_row, suggested[:_MAX_REDIRECT_MEMBERS])]

    def _count_request_and_check_limit(self, *, joining: bool, now: float) -> bool:
        """Counts a request for the member table, and returns True if it exceeds the rate limit.

        Requests from joining nodes have a separate limit.
        """
        if now - self._window_started_at >= _RATE_WINDOW_SECONDS:
            self._window_started_at = now
            self._served = {False: 0, True: 0}
        self._served[joining] += 1
        return self._served[joining] > (_MAX_JOINS_PER_WINDOW if joining else _MAX_SYNCS_PER_WINDOW)

    def _build_page(self, differing: set[int], message: SyncRequest, now: float) -> list[bytes]:
        """Packs as much of the member table as fits one TCP reply, beginning at the request's cursor.

        Only the parts of the table (buckets) in `differing` are included. If some remain, the reply ends with the
        cursor for the next request.
        """
        core = self._core
        joining = bool(message.flags & MessageFlag.JOINING)
        entries_by_bucket: dict[int, list[MemberEntry]] = {}
        for entry in core.shareable_entries():
            bucket = hash_bucket_of(entry.node_id)
            if bucket >= message.items.cursor and bucket in differing:
                entries_by_bucket.setdefault(bucket, []).append(entry)

        page: list[bytes] = []
        free_bytes = MAX_ITEMS_BYTES
        page_row_bytes = 0
        for bucket, entries in sorted(entries_by_bucket.items()):
            packed = [core.table.packed_row_with_age(entry, now) for entry in entries]
            bucket_row_bytes = sum(map(len, packed))
            if joining:
                packed += _pack_published_data_and_load(entries, message.sender.node_id, now)
            bucket_bytes = sum(map(len, packed))
            is_page_full = bucket_bytes > free_bytes or page_row_bytes > _MAX_ROW_BYTES_PER_PAGE
            if page and is_page_full:
                page.append(items.pack_sync_cursor(bucket))
                break
            # Cut off a part of the table (bucket) that is too large even for an empty reply. Statuses come first, so
            # normally only published data is cut, which the peer downloads later. Only forged ids can fill a reply with
            # statuses, and the real nodes come before those.
            page += wire.prefix_that_fits(packed, free_bytes)
            free_bytes -= bucket_bytes
            page_row_bytes += bucket_row_bytes
        return [items.pack_bucket_hashes(core.table.bucket_hashes), *page]


def _pack_published_data_and_load(entries: Iterable[MemberEntry], joiner: bytes, now: float) -> Iterable[bytes]:
    """Yields the packed data and load figures of these members, except those of the joining node itself."""
    for entry in entries:
        if entry.node_id == joiner:
            continue
        for kind, section in entry.sections.items():
            yield items.pack_section(entry.node_id, kind, section)
        vitals = entry.packed_vitals(now)
        if vitals is not None:
            yield vitals
