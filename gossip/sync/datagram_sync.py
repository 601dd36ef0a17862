"""Exchanges member tables over UDP where TCP is blocked. Both nodes send one datagram (a page) at a time.

In the messages, a *row* is a member's status, *vitals* are its load figures, and *sections* its published data. A
*bucket* is a part of the table with its own hash.

    SyncPageRequest    the sender's position in the receiver's table, its bucket hashes, its own next rows
    SyncPageReply      the receiver's next rows and the new position; the first one also has its bucket hashes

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

from ..membership.message_merger import MessageMerger
from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..state.member_table import differing_buckets, hash_bucket_of
from ..state.rate_limits import UpdateOrigin
from ..values.effects import Purpose
from ..values.member import Address
from ..wire import codec as wire
from ..wire import items
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import MessageFlag, SyncPageReply, SyncPageRequest, SyncPosition
from .pause_recovery import PauseRecovery

_PAGE_TIMEOUT_SECONDS = 0.5  # seconds to wait for the reply to a UDP request before sending the request again
_MAX_TRIES_PER_PAGE = 6
# Seconds between a reply and the next UDP request while member tables are exchanged. This keeps the requests below the
# peer's rate limit, and spares a slow link.
_PAGE_INTERVAL_SECONDS = 0.01
_MAX_SESSIONS = 4
# Maximum number of replies in one exchange of member tables over UDP, in case a faulty peer never ends it. A table of
# 10 000 nodes needs fewer.
_MAX_PAGES = 20_000
# The phases of sending a member table: members' statuses and load, then their published data, then finished.
_ROWS, _SECTIONS, _END = range(3)
# Size of the first reply in an exchange of member tables over UDP, if it lists no member. The shortest valid request
# has the same size.
EMPTY_PAGE_BYTES = wire.HEADER_BYTES + items.HASHES_BYTES + items.POSITION_BYTES
START_POSITION, END_POSITION = SyncPosition(), SyncPosition(_END)


@attrs.define(eq=False)
class DatagramSyncSession:
    """The progress of one exchange of member tables over UDP that this node has started."""

    address: Address
    joining: bool
    on_end: Callable[[DatagramSyncSession, float], None]
    """Called once, with this session and the time, when the exchange has succeeded, been rejected or been given up."""
    own_hashes: tuple[int, ...]
    """The hash of each part (bucket) of this node's member table when the sync began."""
    partner_hashes: tuple[int, ...] = ()
    """The hash of each part (bucket) of the other node's member table when the sync began."""
    differing_buckets: AbstractSet[int] = frozenset()
    pull_position: SyncPosition = START_POSITION
    push_position: SyncPosition = START_POSITION
    next_push_position: SyncPosition = START_POSITION
    """How far this node will have sent its own table, once the pending request is answered."""
    tries: int = 0
    pages: int = 0
    has_updates: bool = False
    is_partner_stale: bool = False
    is_complete: bool = False
    refusal: SyncPageReply | None = None
    """The reply of a peer that was too busy to exchange tables. It lists other members to ask instead."""


class DatagramSync:
    """Exchanges member tables with peers over UDP, one datagram at a time, as the client and as the server."""

    def __init__(self, core: NodeCore, merger: MessageMerger, pause_recovery: PauseRecovery) -> None:
        self._core = core
        self._merger = merger
        self._pause_recovery = pause_recovery
        self._sessions: dict[int, DatagramSyncSession] = {}
        """The running exchanges of member tables, by the id of their current request."""

    def start_sync(
        self, address: Address, on_end: Callable[[DatagramSyncSession, float], None], now: float, *, joining: bool
    ) -> bool:
        """Starts exchanging member tables with the node at `address` over UDP.

        Returns False if too many exchanges are running, or one with this address is.
        """
        sessions = self._sessions
        if len(sessions) >= _MAX_SESSIONS or any(session.address == address for session in sessions.values()):
            return False
        request_id = self._core.new_request_id()
        sessions[request_id] = DatagramSyncSession(address, joining, on_end, tuple(self._core.table.bucket_hashes))
        self._core.count("syncs by pages")
        self._request_page(request_id, now)
        return True

    def _request_page(self, request_id: int, now: float) -> None:
        """Asks the peer for the next part of its member table, and sends the next part of this node's table along."""
        core = self._core
        session = self._sessions[request_id]
        body = [items.pack_position(session.pull_position), items.pack_bucket_hashes(session.own_hashes)]
        free_bytes = PAYLOAD_BYTES - wire.HEADER_BYTES - sum(map(len, body))
        if session.partner_hashes:
            page, session.next_push_position = self._build_page(
                session.push_position, session.differing_buckets, free_bytes, now
            )
        else:
            # Send only this node's own status, until the partner's hashes show which parts of the tables differ.
            page = [core.table.packed_row(core.me)]
        # Pad the request to a full datagram, because the reply may be only as long as the request.
        body += [*page, items.pack_padding(free_bytes - sum(map(len, page)))]
        flags = MessageFlag.JOINING if session.joining else 0
        core.send_datagram(wire.pack_message(wire.PAGE, core.sender_status, body, request_id, flags), session.address)
        core.set_timer(Purpose.PAGE, _PAGE_TIMEOUT_SECONDS, number=request_id)

    def send_next_request_or_give_up(self, request_id: int, now: float) -> None:
        """Sends the next UDP request of a table exchange, or repeats an unanswered one, when its timer expires.

        Gives up the exchange after too many tries or too many replies.
        """
        session = self._sessions.get(request_id)
        if session is None:
            return
        session.tries += 1
        if session.tries > _MAX_TRIES_PER_PAGE or session.pages >= _MAX_PAGES:
            del self._sessions[request_id]
            session.on_end(session, now)
        else:
            self._request_page(request_id, now)

    def on_page_reply(self, reply: SyncPageReply, now: float) -> None:
        """Merges a part of a peer's member table that arrived by UDP. Then schedules the next request, or finishes."""
        session = self._sessions.pop(reply.request_id, None)
        if session is None:
            self._core.count("replies refused")
            return
        if reply.flags & MessageFlag.BUSY:
            session.refusal = reply
            session.on_end(session, now)
            return

        # Merge the received members, and compare hashes to find the parts of the two tables that differ.
        origin = UpdateOrigin.JOIN if session.joining else UpdateOrigin.SYNC
        with self._core.member_limits.merging_from(origin):
            session.has_updates |= self._merger.merge_message(reply, reply.items.address, now).has_updates
        if reply.items.bucket_hashes:
            session.partner_hashes = reply.items.bucket_hashes
            session.differing_buckets = differing_buckets(session.own_hashes, session.partner_hashes)
        session.is_partner_stale |= bool(reply.flags & MessageFlag.STALE)

        # Advance both the download and the upload: the reply also confirms the entries that the request carried.
        session.pull_position = reply.items.position or END_POSITION
        session.push_position = session.next_push_position
        session.tries = 0
        session.pages += 1

        has_pulled_all = session.pull_position == END_POSITION
        has_pushed_all = session.push_position == END_POSITION or not session.differing_buckets
        if has_pulled_all and has_pushed_all:
            self._finish_sync(session, now)
        else:
            request_id = self._core.new_request_id()
            self._sessions[request_id] = session
            self._core.set_timer(Purpose.PAGE, _PAGE_INTERVAL_SECONDS, number=request_id)

    def _finish_sync(self, session: DatagramSyncSession, now: float) -> None:
        """Ends an exchange of member tables after its last reply. It succeeded only if the peer sent its hashes."""
        if session.partner_hashes:
            session.is_complete = True
            if not session.is_partner_stale:
                # After a long pause, this node drops members that the peer does not know. The peer did not send the
                # entries that are equal in both tables, so use its hashes to mark those as known.
                self._pause_recovery.confirm_members_with_matching_hashes(session.partner_hashes)
            self._pause_recovery.on_sync_complete(now, stale=session.is_partner_stale)
        session.on_end(session, now)

    def serve_page(
        self,
        message: SyncPageRequest,
        free_bytes: int,
        now: float,
        *,
        redirect_rows: Iterable[bytes] | None,
        merge: bool,
    ) -> bytes:
        """Builds a UDP reply with the next part of this node's member table, in at most `free_bytes` bytes.

        If `redirect_rows` is given, this node is busy, and the reply only lists those members to ask instead. If
        `merge` is True, the member data in the request is merged into this node's table.
        """
        core = self._core
        free_bytes -= wire.HEADER_BYTES
        flags = MessageFlag.STALE if core.is_stale else 0
        if redirect_rows is not None:
            body = wire.prefix_that_fits(redirect_rows, free_bytes)
            return wire.pack_message(
                wire.PAGED, core.sender_status, body, request_id=message.request_id, flags=MessageFlag.BUSY
            )
        # Continue where the requester stopped. The first reply also has this table's hashes, for the requester to
        # compare.
        position = message.items.position or END_POSITION
        body: list[bytes] = []
        if position == START_POSITION:
            body.append(items.pack_bucket_hashes(core.table.bucket_hashes))
        buckets = differing_buckets(core.table.bucket_hashes, message.items.bucket_hashes)
        if merge:
            self._merger.merge_message(message, message.items.address, now)
        page_bytes = free_bytes - items.POSITION_BYTES - sum(map(len, body))
        page, position = self._build_page(position, buckets, page_bytes, now)
        body += page
        if position != END_POSITION:
            body.append(items.pack_position(position))
        return wire.pack_message(wire.PAGED, core.sender_status, body, request_id=message.request_id, flags=flags)

    def _build_page(
        self, after: SyncPosition, buckets: Container[int], free_bytes: int, now: float
    ) -> tuple[list[bytes], SyncPosition]:
        """Packs as much member data as fits one datagram, continuing from the position `after`.

        Only the given parts (`buckets`) of the member table are included. Returns the packed items, and the position
        from which the next datagram continues.
        """
        body: list[bytes] = []
        position = after
        for reached, part in self._items_after(after, buckets, now):
            if len(part) <= free_bytes:
                free_bytes -= len(part)
                body.append(part)
                position = reached
            elif body:  # The datagram is full. An item too large even for an empty datagram is skipped: it needs TCP.
                return body, position
        return body, END_POSITION

    def _items_after(
        self, after: SyncPosition, buckets: Container[int], now: float
    ) -> Iterable[tuple[SyncPosition, bytes]]:
        """Yields the member data that remains to be sent after the position `after`, as (position, packed item).

        Only the given parts (`buckets`) of the member table are included. The statuses and load figures of all members
        come first, then their published data.
        """
        entries = [
            entry
            for entry in self._core.shareable_entries()
            if hash_bucket_of(entry.node_id) in buckets and not entry.is_reaped
        ]
        entries.sort(key=_bucket_sort_key)
        for phase in range(after.phase, _END):
            if phase == after.phase:
                resume_key = (hash_bucket_of(after.node_id), after.node_id)
            else:
                resume_key = (-1, b"")  # sorts before every member, so that a new phase starts with the first member
            first_index = bisect_left(entries, resume_key, key=_bucket_sort_key)
            for entry in entries[first_index:]:
                # The previous datagram may have ended in the middle of this member's data. Skip what it contained.
                last_sent_kind = after.kind if _bucket_sort_key(entry) == resume_key else -1
                for kind, packed in self._pack_member_for_phase(entry, phase, now):
                    if kind > last_sent_kind:
                        yield SyncPosition(phase, entry.node_id, kind), packed

    def _pack_member_for_phase(self, entry: MemberEntry, phase: int, now: float) -> Iterable[tuple[int, bytes]]:
        """Packs the data of one member for sending. Yields (position within that member's data, packed item).

        The first phase sends the member's status and load figures. The second sends its published data.
        """
        if phase == _SECTIONS:
            for kind in sorted(entry.sections):
                yield kind, items.pack_section(entry.node_id, kind, entry.sections[kind])
            return
        yield 0, self._core.table.packed_row_with_age(entry, now)
        vitals = entry.packed_vitals(now)
        if vitals is not None:
            yield 1, vitals


def _bucket_sort_key(entry: MemberEntry) -> tuple[int, bytes]:
    return hash_bucket_of(entry.node_id), entry.node_id
