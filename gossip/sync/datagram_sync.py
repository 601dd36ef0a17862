"""A sync without TCP: the same exchange in pages of one datagram each, in both directions at once.

    Page     the sender's position in the receiver's table, its bucket hashes, its own next rows
    Paged    the receiver's next rows and the new position; the first one also has its bucket hashes

A request is as long as its reply may be, so that a forged source address gains nothing. It contains everything that the
reply depends on, so the serving node stores no state. A page is requested again until its reply arrives. Rows and
vitals are sent first, then the sections that fit a packet. Both are sorted by bucket and node id.

memberlist syncs only by TCP, so a node behind a filter for TCP cannot join. One large datagram would need IP
fragments, which many networks drop. A window of several pages would be faster, but needs state on the
serving node and congestion control. One page at a time needs neither.

`join` and `stream_sync` start one when TCP fails; `engine/dispatch` passes in the pages.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable
from collections.abc import Set as AbstractSet

import attrs

from ..membership.message_merger import Apply
from ..state.core import Core
from ..state.member_entry import Entry
from ..state.member_table import bucket_of, differing_buckets
from ..state.rate_limits import NewsSource
from ..values.effects import Purpose
from ..values.member import Address
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import Flag, Page, Paged, SyncPosition
from .pause_recovery import Pause

_AGAIN_SECONDS = 0.5
_MAX_TRIES = 6
# Seconds between two pages: below the rate limit for one source address, and no burden for a slow link.
_PAUSE_SECONDS = 0.01
_MAX_SESSIONS = 4
# Limit of pages in one sync, in case a peer never sends the last page. A table of 10 000 nodes needs fewer.
_MAX_PAGES = 20_000
_ROWS, _SECTIONS, _END = range(3)
# Bytes of a first reply without any row. The shortest valid request has the same size.
EMPTY_PAGE_BYTES = wire.HEADER_BYTES + items.HASHES_BYTES + items.POSITION_BYTES
BEGIN, END = SyncPosition(), SyncPosition(_END)


@attrs.define(eq=False)
class PagedSync:
    """One sync by pages that this node started."""

    address: Address
    joining: bool
    on_end: Callable[[PagedSync, float], None]
    """Called once, with this sync and the time, when the sync is complete, refused or given up."""
    hashes: tuple[int, ...]
    """Bucket hashes of this node's table at the start."""
    partner: tuple[int, ...] = ()
    """Bucket hashes of the other node's table at the start."""
    unequal: AbstractSet[int] = frozenset()
    theirs: SyncPosition = BEGIN
    mine: SyncPosition = BEGIN
    reached: SyncPosition = BEGIN
    """The value that `mine` takes once the page in flight is answered."""
    tries: int = 0
    pages: int = 0
    has_news: bool = False
    stale: bool = False
    is_complete: bool = False
    refusal: Paged | None = None
    """The reply of a busy partner. Its rows name other members to ask."""


class DatagramSync:
    """Both sides of a sync by pages."""

    def __init__(self, core: Core, apply: Apply, pause: Pause) -> None:
        self._core = core
        self._apply = apply
        self._pause = pause
        self._sessions: dict[int, PagedSync] = {}
        """The running syncs, by the request id of their current page."""

    def begin(self, address: Address, on_end: Callable[[PagedSync, float], None], now: float, *, joining: bool) -> bool:
        """Starts a sync. Returns False when too many are running, or when one with this address is running."""
        sessions = self._sessions
        if len(sessions) >= _MAX_SESSIONS or any(session.address == address for session in sessions.values()):
            return False
        request = self._core.request_id()
        sessions[request] = PagedSync(address, joining, on_end, tuple(self._core.table.buckets))
        self._core.count("syncs by pages")
        self._send(request, now)
        return True

    def _send(self, request: int, now: float) -> None:
        """Requests the next page."""
        core, session = self._core, self._sessions[request]
        body = [items.pack_position(session.theirs), items.pack_hashes(session.hashes)]
        free_bytes = PAYLOAD_BYTES - wire.HEADER_BYTES - sum(map(len, body))
        if session.partner:
            page, session.reached = self._page(session.mine, session.unequal, free_bytes, now)
        else:
            page = [core.table.packed(core.me)]
        body += [*page, items.pack_padding(free_bytes - sum(map(len, page)))]
        flags = Flag.JOINING if session.joining else 0
        core.send(wire.message(wire.PAGE, core.sender_claim, body, request, flags), session.address)
        core.wake(Purpose.PAGE, _AGAIN_SECONDS, number=request)

    def on_timer(self, request: int, now: float) -> None:
        """Handles the page timer: requests the next page, retries, or gives up."""
        session = self._sessions.get(request)
        if session is None:
            return
        session.tries += 1
        if session.tries > _MAX_TRIES or session.pages >= _MAX_PAGES:
            del self._sessions[request]
            session.on_end(session, now)
        else:
            self._send(request, now)

    def on_reply(self, reply: Paged, now: float) -> None:
        """Merges a received page. Then schedules the next request, or ends the sync."""
        session = self._sessions.pop(reply.request, None)
        if session is None:
            self._core.count("replies refused")
            return
        if reply.flags & Flag.BUSY:
            session.refusal = reply
            session.on_end(session, now)
            return
        with self._core.admission.news_from(NewsSource.JOIN if session.joining else NewsSource.SYNC):
            session.has_news |= self._apply.merge_message(reply, reply.items.address, now).has_news
        if reply.items.hashes:
            session.partner = reply.items.hashes
            session.unequal = differing_buckets(session.hashes, session.partner)
        session.stale |= bool(reply.flags & Flag.STALE)
        session.theirs, session.mine = reply.items.position or END, session.reached
        session.tries, session.pages = 0, session.pages + 1
        if session.theirs == END and (session.mine == END or not session.unequal):
            self._end(session, now)
        else:
            request = self._core.request_id()
            self._sessions[request] = session
            self._core.wake(Purpose.PAGE, _PAUSE_SECONDS, number=request)

    def _end(self, session: PagedSync, now: float) -> None:
        """Ends a sync after its last page. It is complete only if the partner sent its hashes."""
        if session.partner:
            session.is_complete = True
            if not session.stale:
                self._pause.confirm_equal(session.partner)  # the sync left out the rows that both nodes have
            self._pause.on_sync_complete(now, stale=session.stale)
        session.on_end(session, now)

    def serve(self, message: Page, free_bytes: int, now: float, *, busy: Iterable[bytes] | None, merge: bool) -> bytes:
        """Returns the reply, with at most `free_bytes` bytes of payload.

        `busy`: rows of members to ask instead. `merge`: merge the contents of the request.
        """
        core = self._core
        free_bytes -= wire.HEADER_BYTES
        flags = Flag.STALE if core.stale else 0
        if busy is not None:
            body = wire.fitting_prefix(busy, free_bytes)
            return wire.message(wire.PAGED, core.sender_claim, body, request=message.request, flags=Flag.BUSY)
        position = message.items.position or END
        body: list[bytes] = []
        if position == BEGIN:
            body.append(items.pack_hashes(core.table.buckets))
        unequal = differing_buckets(core.table.buckets, message.items.hashes)
        if merge:
            self._apply.merge_message(message, message.items.address, now)
        page, position = self._page(position, unequal, free_bytes - items.POSITION_BYTES - sum(map(len, body)), now)
        body += page
        if position != END:
            body.append(items.pack_position(position))
        return wire.message(wire.PAGED, core.sender_claim, body, request=message.request, flags=flags)

    def _page(
        self, after: SyncPosition, buckets: Container[int], free_bytes: int, now: float
    ) -> tuple[list[bytes], SyncPosition]:
        """Returns the rows and sections after a position within these buckets, as many as fit, and the new position."""
        body: list[bytes] = []
        position = after
        for reached, part in self._parts_after(after, buckets, now):
            if len(part) <= free_bytes:
                free_bytes -= len(part)
                body.append(part)
                position = reached
            elif body:  # otherwise the part is larger than a page, and is skipped: it needs TCP
                return body, position
        return body, END

    def _parts_after(
        self, after: SyncPosition, buckets: Container[int], now: float
    ) -> Iterable[tuple[SyncPosition, bytes]]:
        """Yields the packed items of these buckets that follow a position, each with its position."""
        entries = [e for e in self._core.shareable_entries() if bucket_of(e.node_id) in buckets and not e.reaped]
        entries.sort(key=_order)
        for phase in range(after.phase, _END):
            done = (bucket_of(after.node_id), after.node_id) if phase == after.phase else (-1, b"")
            for entry in entries[bisect_left(entries, done, key=_order) :]:
                sent = after.kind if _order(entry) == done else -1
                parts = self._parts(entry, phase, now)
                yield from ((SyncPosition(phase, entry.node_id, kind), part) for kind, part in parts if kind > sent)

    def _parts(self, entry: Entry, phase: int, now: float) -> Iterable[tuple[int, bytes]]:
        """Yields (`SyncPosition.kind`, packed item) for one entry: its row and vitals, or its sections, by `phase`."""
        if phase == _SECTIONS:
            for kind in sorted(entry.sections):
                yield kind, items.pack_section(entry.node_id, kind, entry.sections[kind])
            return
        yield 0, self._core.table.packed_with_age(entry, now)
        vitals = entry.packed_vitals(now)
        if vitals is not None:
            yield 1, vitals


def _order(entry: Entry) -> tuple[int, bytes]:
    return bucket_of(entry.node_id), entry.node_id
