"""A sync without TCP: the same exchange in pages of one datagram each, in both directions at once.

    Page     the sender's position in the receiver's table, its bucket hashes, its own next rows
    Paged    the receiver's next rows and the new position; the first one also has its bucket hashes

A request is as long as its reply may be, so that a forged source address gains nothing. It contains everything that the
reply depends on, so the serving node stores no state. A page is requested again until its reply arrives. Rows and
vitals are sent first, then the sections that fit a packet. Both are sorted by bucket and node id.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable
from collections.abc import Set as AbstractSet
from enum import Enum

from ..dissemination.broadcast import Broadcast
from ..membership.apply import Apply
from ..membership.backlog import arriving
from ..state.core import Core
from ..state.entry import Entry
from ..state.rate_limits import NewsSource
from ..state.table import bucket_of, differing_buckets
from ..values.effects import Purpose
from ..values.member import Address
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import Flag, Page, Paged, SyncPosition

_AGAIN_SECONDS = 0.5
_MOST_TRIES = 6
# Seconds between two pages: below the rate limit for one source address, and no burden for a slow link.
_PAUSE_SECONDS = 0.01
_MOST_SESSIONS = 4
# Limit of pages in one sync, in case a peer never sends the last page. A table of 10 000 nodes needs fewer.
_MOST_PAGES = 20_000
_ROWS, _SECTIONS, _END = range(3)
# Bytes of a first reply without any row. The shortest valid request has the same size.
EMPTY_PAGE_BYTES = wire.HEADER_BYTES + items.HASHES_BYTES + items.POSITION_BYTES
BEGIN, END = SyncPosition(), SyncPosition(_END)


class SyncOutcome(Enum):
    """Ways in which a sync by pages ends."""

    COMPLETE = "complete"
    BUSY = "busy"
    SILENT = "no answer"


class PagedSync:
    """One sync by pages that this node started."""

    def __init__(self, number: int, address: Address, hashes: Iterable[int], *, joining: bool) -> None:
        self.number: int = number
        self.address: Address = address
        self.joining: bool = joining
        self.hashes: tuple[int, ...] = tuple(hashes)
        """Bucket hashes of our table at the start."""
        self.partner: tuple[int, ...] = ()
        """Bucket hashes of the other node's table at the start."""
        self.unequal: AbstractSet[int] = frozenset()
        self.theirs: SyncPosition = BEGIN
        self.mine: SyncPosition = BEGIN
        self.reached: SyncPosition = BEGIN
        """The value that `mine` takes once the page in flight is answered."""
        self.tries: int = 0
        self.pages: int = 0
        self.has_news: bool = False
        self.stale: bool = False
        self.ending: SyncOutcome | None = None
        self.busy: tuple[Address, ...] = ()
        """Addresses of other members to ask, as named by a busy partner."""


class DatagramSync:
    """Both sides of a sync by pages."""

    def __init__(self, core: Core, broadcast: Broadcast, apply: Apply) -> None:
        self._core = core
        self._broadcast = broadcast
        self._apply = apply
        self._sessions: dict[int, PagedSync] = {}

    # The asking end

    def begin(self, address: Address, *, joining: bool, now: float) -> PagedSync | None:
        """Starts a sync. Returns None when too many are running, or when one with this address is running."""
        sessions = self._sessions
        if len(sessions) >= _MOST_SESSIONS or any(session.address == address for session in sessions.values()):
            return None
        session = PagedSync(self._core.request_id(), address, self._core.table.buckets, joining=joining)
        sessions[session.number] = session
        self._core.count("syncs by pages")
        self._send(session, now)
        return session

    def _send(self, session: PagedSync, now: float) -> None:
        """Requests the next page."""
        core = self._core
        body = [items.pack_position(session.theirs), items.pack_hashes(session.hashes)]
        free_bytes = PAYLOAD_BYTES - wire.HEADER_BYTES - sum(map(len, body))
        if session.partner:
            page, session.reached = self._page(session.mine, session.unequal, free_bytes, now)
        else:
            page = [core.table.packed(core.me)]
        body += [*page, items.pack_padding(free_bytes - sum(map(len, page)))]
        flags = Flag.JOINING if session.joining else 0
        core.send(
            wire.message(wire.PAGE, core.sender_claim, body, request=session.number, flags=flags), session.address
        )
        core.wake(Purpose.PAGE, _AGAIN_SECONDS, number=session.number)

    def due(self, number: int, now: float) -> PagedSync | None:
        """Handles the page timer: requests the next page, or retries. Returns the session if it is given up."""
        session = self._sessions.get(number)
        if session is None:
            return None
        session.tries += 1
        if session.tries > _MOST_TRIES or session.pages >= _MOST_PAGES:
            return self._end(session, SyncOutcome.SILENT)
        self._send(session, now)
        return None

    def take(self, reply: Paged, now: float) -> PagedSync | None:
        """Merges a received page. Returns the session if the sync has ended, else None."""
        session = self._sessions.get(reply.request)
        if session is None:
            self._core.count("replies refused")
            return None
        if reply.flags & Flag.BUSY:
            session.busy = tuple(row.claim.address for row in reply.items.rows if row.claim.address is not None)
            return self._end(session, SyncOutcome.BUSY)
        with arriving(self._core, self._broadcast, NewsSource.JOIN if session.joining else NewsSource.SYNC):
            taken = self._apply.merge_message(reply.sender, reply.items.address, reply.items, now)
        session.has_news = taken.has_news or session.has_news
        if reply.items.hashes:
            session.partner = reply.items.hashes
            session.unequal = differing_buckets(session.hashes, session.partner)
        session.stale = session.stale or bool(reply.flags & Flag.STALE)
        session.theirs, session.mine = reply.items.position or END, session.reached
        session.tries, session.pages = 0, session.pages + 1
        if session.theirs == END and (session.mine == END or not session.unequal):
            return self._end(session, SyncOutcome.COMPLETE if session.partner else SyncOutcome.SILENT)
        # This request is answered. The next one gets a new number, after the pause.
        del self._sessions[session.number]
        session.number = self._core.request_id()
        self._sessions[session.number] = session
        self._core.wake(Purpose.PAGE, _PAUSE_SECONDS, number=session.number)
        return None

    def _end(self, session: PagedSync, ending: SyncOutcome) -> PagedSync:
        del self._sessions[session.number]
        session.ending = ending
        return session

    # The serving end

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
            self._apply.merge_message(message.sender, message.items.address, message.items, now)
        page, position = self._page(position, unequal, free_bytes - items.POSITION_BYTES - sum(map(len, body)), now)
        body += page
        if position != END:
            body.append(items.pack_position(position))
        return wire.message(wire.PAGED, core.sender_claim, body, request=message.request, flags=flags)

    # Both ends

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
        entries = [e for e in self._core.shareable() if bucket_of(e.node_id) in buckets and not e.reaped]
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
