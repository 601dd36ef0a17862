"""Answers sync requests over TCP, and limits their number.

The reply has the rows of the buckets that differ, and for a joining node also sections and vitals. A long reply ends
with the bucket at which the next request continues. A busy node names other members to ask instead.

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

# A sync reply ends once its member statuses exceed this many bytes, so that the receiver can merge it quickly. The rest
# follows in another page. A reply that also carries the members' published data fills up before this limit.
_MAX_ROW_BYTES_PER_PAGE = wire.MAX_STREAM_BYTES // 2
MAX_ITEMS_BYTES = wire.MAX_STREAM_BYTES - 4096
"""Maximum bytes of the items in a TCP message. It leaves 4 KiB for the header and the bucket hashes."""
# Length of the time window for the limits on served joins and syncs. Requests over a limit are redirected to other
# members, which spreads the load when many nodes join at once.
_RATE_WINDOW_SECONDS = 0.1
_MAX_JOINS_PER_WINDOW = 16
_MAX_SYNCS_PER_WINDOW = 4
_MAX_REDIRECT_MEMBERS = 10  # number of other members that a busy node suggests when it refuses a sync


class SyncServer:
    """Answers sync requests over TCP. Its rate limit (`redirect_rows_if_busy`) also applies to syncs by datagrams."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._window_started_at = NEVER
        self._served = {False: 0, True: 0}

    def serve_sync(self, message: SyncRequest, host: str, now: float, *, merge: Callable[[], None]) -> bytes:
        """Builds the reply to a sync request: the rows that differ, or everything for a joining node.

        A busy node replies with other members to ask instead. `host` is the source address of the TCP connection.
        `merge` merges the request into this node's table; a busy node does not call it.
        """
        core = self._core
        joining = bool(message.flags & MessageFlag.JOINING)
        is_first_page = not message.items.cursor
        if is_first_page:
            redirect_rows = self.redirect_rows_if_busy(message.sender.node_id, joining=joining, now=now)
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
        """Returns an item that tells the requester its source host, if that differs from its advertised host.

        The list is empty if the hosts are equal, or if the advertised address is unknown. The item has the advertised
        port, because a TCP connection does not show the requester's UDP port.
        """
        entry = self._core.table.get(message.sender.node_id)
        advertised = message.items.address if entry is None else entry.status.address
        if advertised is None or advertised[0] == host:
            return []
        return [items.pack_observed_address((host, advertised[1]))]

    def redirect_rows_if_busy(self, asker: bytes, *, joining: bool, now: float) -> list[bytes] | None:
        """Rate-limits sync requests. Returns None to accept one, or else the rows of other members to ask."""
        core = self._core
        # Refuse syncs while this node is still loading its own table. A joining node would get only a part of the
        # table, and any other requester would push this node all the rows that it has yet to load.
        if not core.is_loading_table and not self._count_and_check_busy(joining=joining, now=now):
            core.count("joins served" if joining else "syncs served")
            return None
        core.count("syncs refused busy")
        drawn = core.table.entries(core.table.living.sample(core.rng, _MAX_REDIRECT_MEMBERS + 1))
        suggested = [entry for entry in drawn if entry.node_id != asker]
        return [*map(core.table.packed_row, suggested[:_MAX_REDIRECT_MEMBERS])]

    def _count_and_check_busy(self, *, joining: bool, now: float) -> bool:
        """Counts a sync request, and returns True if it exceeds the rate limit. Joins have their own limit."""
        if now - self._window_started_at >= _RATE_WINDOW_SECONDS:
            self._window_started_at = now
            self._served = {False: 0, True: 0}
        self._served[joining] += 1
        return self._served[joining] > (_MAX_JOINS_PER_WINDOW if joining else _MAX_SYNCS_PER_WINDOW)

    def _build_page(self, differing: set[int], message: SyncRequest, now: float) -> list[bytes]:
        """Packs one page of a sync reply: as many of the `differing` hash buckets as fit, from the request's cursor.

        If buckets remain, the page ends with the cursor for the next request.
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
                packed += _pack_sections_and_vitals(entries, message.sender.node_id, now)
            bucket_bytes = sum(map(len, packed))
            is_page_full = bucket_bytes > free_bytes or page_row_bytes > _MAX_ROW_BYTES_PER_PAGE
            if page and is_page_full:
                page.append(items.pack_sync_cursor(bucket))
                break
            # Truncate a part of the table (bucket) that alone exceeds a page. The requester downloads missing published
            # data later. Statuses are lost only if forged ids fill the bucket, and the real nodes come before those.
            page += wire.prefix_that_fits(packed, free_bytes)
            free_bytes -= bucket_bytes
            page_row_bytes += bucket_row_bytes
        return [items.pack_bucket_hashes(core.table.bucket_hashes), *page]


def _pack_sections_and_vitals(entries: Iterable[MemberEntry], joiner: bytes, now: float) -> Iterable[bytes]:
    """Yields the packed data and load figures of these members, except those of the joining node itself."""
    for entry in entries:
        if entry.node_id == joiner:
            continue
        for kind, section in entry.sections.items():
            yield items.pack_section(entry.node_id, kind, section)
        vitals = entry.packed_vitals(now)
        if vitals is not None:
            yield vitals
