"""Repairs lost gossip (anti-entropy): when two member tables differ, exchanges the differences over TCP.

Such an exchange is a *sync*. Every ping and ack carries the hash of the sender's table, and of one of its 64 parts
(*buckets*). A *row* is a member's status, and *sections* are its published data.

A sync starts when the hashes differ and
    (a) both tables have not changed for twice the time that gossip needs to spread ("quiet"), or
    (b) the bucket in the packet differs and is quiet on both nodes, or
    (c) one of the tables gained a member in the last 10 s (many nodes start), at most once a second, or
    (d) all hashes have differed for as long as a table needs to become quiet. In a very busy cluster they never agree,
        so this wait has an exponential backoff, up to the sync interval. Each equal hash halves the backoff.

It exchanges all bucket hashes, then the rows of the buckets that differ, then the sections that one node lacks. This
takes one SyncRequest, and if needed one PushRequest and one PullRequest. Equal tables cost nothing. `sync_server`
answers the requests. Where TCP is blocked, see `datagram_sync`.

Tables always differ while an update spreads by gossip, which is cheaper than a sync. So rules (a) and (b) wait until
they are quiet. Rule (d) repairs a table that other changes keep from becoming quiet.

Gossip sends an update a limited number of times, so it can miss a node. Anti-entropy repairs this.
The alternatives were:

    the whole table on a timer (memberlist)   idle traffic grows with the cluster, or repairs become rare
    a version for each node (Cassandra)       smaller, but each comparison still grows with the cluster
    a Merkle tree (Dynamo)                    sends fewer equal rows, but needs a round trip for each level

The 64 buckets are a tree with one level. Its hashes cost 9 bytes in a ping, and 256 bytes in a sync request.

`engine/ping_handler` and `engine/dispatch` pass in the hashes; `join` uses the same request and merge.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Protocol

from ..dissemination.sections import PublishedDataExchange
from ..membership.message_merger import MessageMerger
from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..state.member_table import differing_buckets, hash_bucket_of
from ..state.rate_limits import UpdateOrigin
from ..values.effects import Outcome, Purpose, Token
from ..values.member import State
from ..values.precedence import merge_statuses
from ..wire import codec as wire
from ..wire import items
from ..wire.messages import Ack, MemberRow, MessageFlag, MessageItems, Ping, SyncReply
from .datagram_sync import DatagramSync, DatagramSyncSession
from .pause_recovery import PauseRecovery
from .sync_server import MAX_ITEMS_BYTES

# While new members are joining, any difference between two member tables triggers an exchange, but only if no
# difference has triggered one for this many seconds.
_GROWTH_SYNC_INTERVAL_SECONDS = 1.0
_REQUEST_TIMEOUT_SECONDS = 5.0
# If a peer's table shows that this node lacks more published payloads than this, all are queued for download at once.
# Otherwise each exchange of tables would fetch only a few dozen, and thousands would take minutes.
_BULK_PULL_THRESHOLD = 256


class MergedCallback(Protocol):
    """Called after a peer's member table was merged. `has_updates` is True if either node lacked something."""

    def __call__(self, now: float, /, *, has_updates: bool) -> None: ...


class StreamSync:
    """Exchanges member tables with one peer at a time over TCP, to repair lost gossip (memberlist's push/pull)."""

    def __init__(
        self,
        core: NodeCore,
        merger: MessageMerger,
        sections: PublishedDataExchange,
        datagram_sync: DatagramSync,
        pause_recovery: PauseRecovery,
    ) -> None:
        self._core = core
        self._merger = merger
        self._sections = sections
        self._datagram_sync = datagram_sync
        self._pause_recovery = pause_recovery
        self._has_updates = False
        self._partner: bytes | None = None
        self._sync_number = 0
        self._cursor = 0
        self._last_triggered_at = NEVER
        self._differs_since: float | None = None
        self._backoff = 0.0
        """Seconds that table hashes must keep differing before an exchange is forced. Grows while they never agree."""
        self._no_updates_at: dict[bytes, float] = {}
        """For each peer, when an exchange of member tables with it last brought nothing new."""

    def sync_if_hashes_differ(self, message: Ping | Ack, now: float) -> None:
        """Schedules an exchange of member tables with the sender of a ping or ack, if its table hash differs.

        Usually waits until gossip has had time to remove the difference. A table, or a part of it (bucket), is *quiet*
        if it has not changed for twice the time that gossip needs to spread an update.
        """
        core, table = self._core, self._core.table
        sender_id = message.sender.node_id
        summary = message.summary
        if summary.table_hash == table.hash:
            self._differs_since = None
            self._backoff /= 2
            # If this peer's table differs again, allow an exchange without delay.
            self._no_updates_at.pop(sender_id, None)
            return
        if self._differs_since is None:
            self._differs_since = now

        # Run one exchange at a time. Skip a peer with which a recent exchange brought nothing new.
        interval = core.settings.sync_interval
        if self._partner is not None or now - self._no_updates_at.get(sender_id, NEVER) < interval:
            return

        # If tables still differ after gossip has had time to spread, an update was lost. While new members are joining,
        # exchange tables without waiting that long.
        quiet_seconds = core.gossip_settling_seconds()
        flags = message.flags
        bucket = summary.bucket
        are_tables_quiet = flags & MessageFlag.QUIET_TABLE and now - table.changed_at >= quiet_seconds
        quiet_bucket_differs = (
            flags & MessageFlag.QUIET_BUCKET
            and table.bucket_hashes[bucket] != summary.bucket_hash
            and now - table.bucket_changed_at[bucket] >= quiet_seconds
        )
        is_growing = flags & MessageFlag.YOUNG or core.has_grown_recently(now)
        is_growth_sync_due = is_growing and now - self._last_triggered_at >= _GROWTH_SYNC_INTERVAL_SECONDS

        # In a busy cluster the tables never stop changing, so also exchange them after a timeout, with backoff.
        timeout = min(max(quiet_seconds, self._backoff), interval)
        is_overdue = now - self._differs_since >= timeout
        if is_overdue:
            self._backoff = min(2 * timeout, interval)

        if are_tables_quiet or quiet_bucket_differs or is_growth_sync_due or is_overdue:
            self._last_triggered_at = now
            self._differs_since = now
            self.schedule_sync(sender_id, core.rng.random() * core.settings.gossip_tick)

    def schedule_sync(self, partner: bytes, after: float) -> None:
        """Schedules an exchange of member tables with an alive or suspect member in `after` seconds.

        Does nothing while another exchange is scheduled or running, or while this node downloads a seed's table.
        """
        if self._partner is None and partner in self._core.table.living and not self._core.is_loading_table:
            self._partner = partner
            self._sync_number += 1
            self._core.set_timer(Purpose.SYNC, after, number=self._sync_number)

    def sync_with_random_member(self) -> None:
        """Schedules an immediate exchange of member tables with a random alive or suspect member, if there is one."""
        for node_id in self._core.table.living.sample(self._core.rng, 1):
            self.schedule_sync(node_id, 0.0)

    def start_scheduled_sync(self, number: int) -> None:
        """Starts the exchange of member tables that `schedule_sync` has planned, when its timer expires."""
        if number == self._sync_number and self._partner is not None:
            self._cursor = 0
            self._has_updates = False
            self._send_sync_request(self._partner)

    def build_sync_request(self, *, joining: bool, cursor: int = 0) -> bytes:
        """Builds a request for a peer's member table, with this node's own status and the hashes of its table.

        `cursor` is the part of the table (bucket) at which the reply should begin. A joining node adds its published
        data and load figures to its first request.
        """
        core = self._core
        me = core.me
        body = [items.pack_bucket_hashes(core.table.bucket_hashes), core.table.packed_row(me)]
        if cursor:
            body.append(items.pack_sync_cursor(cursor))
        elif joining:
            body += [items.pack_section(me.node_id, kind, section) for kind, section in me.sections.items()]
            if me.vitals is not None:
                body.append(items.pack_vitals(me.node_id, me.status.generation, 0.0, me.vitals))
        flags = MessageFlag.JOINING if joining else 0
        return wire.pack_message(wire.SYNC, core.sender_status, body, flags=flags)

    def _send_sync_request(self, partner: bytes) -> None:
        core = self._core
        address = core.table.address_of(partner)
        if address is None:
            self._partner = None
            return
        core.count("syncs asked")
        token = Token(Purpose.SYNC, number=self._sync_number)
        core.send_tcp_request(
            token, address, self.build_sync_request(joining=False, cursor=self._cursor), _REQUEST_TIMEOUT_SECONDS
        )

    def on_sync_outcome(self, number: int, outcome: Outcome, now: float) -> None:
        """Merges a peer's reply to a request for its member table. If the TCP request failed, tries UDP instead."""
        partner = self._partner
        if number != self._sync_number or partner is None:
            return
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, SyncReply):
            self.merge_reply(
                reply, self._cursor, now, UpdateOrigin.SYNC, functools.partial(self._on_reply_merged, partner, reply)
            )
        elif isinstance(outcome, bytes) or not self._fall_back_to_udp(partner, now):
            self._partner = None

    def _on_reply_merged(self, partner: bytes, reply: SyncReply, now: float, *, has_updates: bool) -> None:
        """Requests the next part of the peer's member table after a reply was merged, or finishes after the last."""
        if reply.sender.node_id == partner and (address := self._core.table.address_of(partner)):
            self._core.record_reached_address(partner, address)
        self._has_updates = has_updates or self._has_updates
        self._cursor = reply.items.cursor
        if self._cursor:
            self._send_sync_request(partner)
        else:
            self._complete_sync(partner, now, has_updates=self._has_updates)

    def _fall_back_to_udp(self, partner: bytes, now: float) -> bool:
        """Starts exchanging member tables with an alive peer over UDP after TCP failed. Returns whether it started."""
        entry = self._core.table.get(partner)
        if entry is None or entry.state is not State.ALIVE or entry.status.address is None:
            return False
        on_end = functools.partial(self._on_datagram_sync_end, partner)
        return self._datagram_sync.start_sync(entry.status.address, on_end, now, joining=False)

    def _on_datagram_sync_end(self, partner: bytes, ended: DatagramSyncSession, now: float) -> None:
        """Handles the end of an exchange of member tables over UDP: allows the next one, and records a success."""
        self._partner = None
        if ended.is_complete:
            self._complete_sync(partner, now, has_updates=ended.has_updates)

    def _complete_sync(self, partner: bytes, now: float, *, has_updates: bool) -> None:
        """Ends a successful exchange of member tables.

        If it brought nothing new, `sync_if_hashes_differ` skips this peer for up to `sync_interval`.
        """
        self._partner = None
        if not has_updates:
            self._no_updates_at[partner] = now
            if len(self._no_updates_at) > len(self._core.table):
                interval = self._core.settings.sync_interval
                self._no_updates_at = {node: at for node, at in self._no_updates_at.items() if now - at < interval}

    def merge_reply(
        self, reply: SyncReply, first_bucket: int, now: float, origin: UpdateOrigin, on_merged: MergedCallback
    ) -> None:
        """Merges a reply with a peer's member table, and starts transferring what either node still lacks.

        Then calls `on_merged`: at once for a short reply, and after several turns of the event loop for a long one.
        `first_bucket` is the part of the table at which the request began.
        """
        sender_id = reply.sender.node_id
        slices = reply.items.unparsed_slices
        parsed = reply.items._replace(unparsed_slices=())
        with self._core.member_limits.merging_from(origin):
            has_updates = self._merger.merge_message(reply._replace(items=parsed), parsed.address, now).has_updates
        their_rows = {row.status.node_id: row for row in parsed.rows}
        if origin is UpdateOrigin.JOIN:
            # Do not send this node's own status again. The seed got it in the join request, and merges it once it has
            # verified this node's address.
            their_rows.setdefault(self._core.me.node_id, self._core.me.row)

        def merge_slice(slice_items: MessageItems, merged_at: float) -> None:
            nonlocal has_updates
            if self._merger.merge_items(slice_items, sender_id, merged_at).has_updates:
                has_updates = True
            their_rows.update((row.status.node_id, row) for row in slice_items.rows)

        def finish(finished_at: float) -> None:
            has_exchanged = self._exchange_missing_data(reply, their_rows, first_bucket, finished_at)
            is_last_page = not reply.items.cursor
            if is_last_page:
                self._pause_recovery.on_sync_complete(finished_at, stale=bool(reply.flags & MessageFlag.STALE))
            on_merged(finished_at, has_updates=has_updates or has_exchanged)

        if slices:
            self._merger.backlog.add(slices, origin, merge_slice, finish)
        else:
            finish(now)

    def _exchange_missing_data(
        self, reply: SyncReply, their_rows: Mapping[bytes, MemberRow], first_bucket: int, now: float
    ) -> bool:
        """Sends a peer the member data that its reply shows it to lack, and requests the data that this node lacks.

        Returns True if either was needed.
        """
        core = self._core
        sender_id = reply.sender.node_id
        core.record_observed_address(reply.items.observed_address)
        if not reply.flags & MessageFlag.STALE:
            # After a long pause, this node drops members that the peer does not know. The reply omits the entries that
            # are equal in both tables, so use its hashes to mark those as known.
            end_bucket = reply.items.cursor or items.BUCKETS
            self._pause_recovery.confirm_members_with_matching_hashes(
                reply.items.bucket_hashes, start=first_bucket, stop=end_bucket
            )

        # Send what the partner lacks, then request what this node lacks.
        newer_items = self._pack_data_that_peer_lacks(reply, their_rows, first_bucket, now)
        if newer_items and (address := core.table.address_of(sender_id)):
            push = wire.pack_message(wire.PUSH, core.sender_status, newer_items)
            core.send_tcp_request(Token(Purpose.PUSH), address, push, _REQUEST_TIMEOUT_SECONDS)

        missing = self._sections.missing_sections(their_rows)
        if missing:
            self._sections.send_pull_request(sender_id, missing, now)
        if len(missing) > _BULK_PULL_THRESHOLD:
            # One request fetches only a few dozen payloads, so queue downloads for every member with missing data.
            for node_id in dict.fromkeys(section.node_id for section in missing):
                self._sections.request_newer_sections(core.table.get_for_update(node_id), sender_id, now)
        return bool(newer_items) or bool(missing)

    def _pack_data_that_peer_lacks(
        self, reply: SyncReply, their_rows: Mapping[bytes, MemberRow], first_bucket: int, now: float
    ) -> list[bytes]:
        """Returns the member statuses and published data that the peer lacks, packed for sending.

        Only the parts of the table (buckets) that the peer's reply covered are compared.
        """
        core = self._core
        covered = range(first_bucket, reply.items.cursor or items.BUCKETS)
        differing = differing_buckets(core.table.bucket_hashes, reply.items.bucket_hashes)
        rows: list[bytes] = []
        sections: list[bytes] = []
        for entry in core.shareable_entries():
            node_id = entry.node_id
            bucket = hash_bucket_of(node_id)
            if bucket not in differing or bucket not in covered or entry.is_reaped:
                continue
            theirs = their_rows.get(node_id)
            if theirs is None or self._is_entry_newer(entry, theirs):
                rows.append(core.table.packed_row_with_age(entry, now))
                sections += _pack_data_newer_than_peer_has(entry, theirs)
        return wire.prefix_that_fits(rows + sections, MAX_ITEMS_BYTES)

    def _is_entry_newer(self, entry: MemberEntry, theirs: MemberRow) -> bool:
        """Returns True if this node knows a status or data version of the member that the peer (`theirs`) lacks."""
        ours = entry.outgoing_row()
        if ours == theirs:
            return False
        merged = merge_statuses(theirs.status, ours.status, self._core.settings.max_accusers)
        return merged is not theirs.status or not set(ours.section_versions) <= set(theirs.section_versions)


def _pack_data_newer_than_peer_has(entry: MemberEntry, theirs: MemberRow | None) -> list[bytes]:
    """Packs the member's published data that is newer than the peer's copy; all of it if `theirs` is None."""
    their_versions: dict[int, tuple[int, int]] = {}
    if theirs is not None:
        their_versions = {
            version.kind: (theirs.status.generation, version.version) for version in theirs.section_versions
        }
    return [
        items.pack_section(entry.node_id, kind, section)
        for kind, section in entry.sections.items()
        if (section.generation, section.version) > their_versions.get(kind, (0, 0))
    ]
