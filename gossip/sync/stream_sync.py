"""Anti-entropy: compares tables by hashes in every ping and ack, and exchanges the differences over TCP.

A sync starts when the hashes differ and
    (a) both tables have not changed for twice the time that gossip needs to spread ("quiet"), or
    (b) the bucket in the packet differs and is quiet on both nodes, or
    (c) one of the tables gained a member in the last 10 s (many nodes start), at most once a second, or
    (d) all hashes have differed for as long as a table needs to become quiet. In a very busy cluster they never agree,
        so this wait has an exponential backoff, up to the sync interval. Each equal hash halves the backoff.

It exchanges all bucket hashes, then the rows of the buckets that differ, then the sections that one node lacks. This
takes one Sync, and if needed one Push and one Pull. Equal tables cost nothing. `sync_server` answers the requests.
Where TCP is blocked, see `datagram_sync`.

Tables always differ while news spreads by gossip, which is cheaper than a sync. So rules (a) and (b) wait until they
are quiet. Rule (d) repairs a table that other changes keep from becoming quiet.

Gossip sends news a limited number of times, so it can miss a node. Anti-entropy repairs this.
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

from ..dissemination.sections import Sections
from ..membership.message_merger import Apply
from ..state.core import Core
from ..state.member_entry import NEVER, Entry
from ..state.member_table import bucket_of, differing_buckets
from ..state.rate_limits import NewsSource
from ..values.effects import Outcome, Purpose, Token
from ..values.member import State
from ..values.precedence import join
from ..wire import codec as wire
from ..wire import items
from ..wire.messages import Ack, Flag, Items, Ping, Row, Synced
from .datagram_sync import DatagramSync, PagedSync
from .pause_recovery import Pause
from .sync_server import BODY_BYTES

_YOUNG_PAUSE = 1.0  # seconds between two syncs by rule (c)
_ASK_SECONDS = 5.0
# Above this many missing sections, a sync queues them all to be pulled. Its own pull brings only a few dozen, so a node
# that has thousands of rows without sections would need minutes of syncs.
_MANY_SECTIONS = 256


class OnMerged(Protocol):
    """Called after a reply was merged. `has_news`: the sync brought or sent news."""

    def __call__(self, now: float, /, *, has_news: bool) -> None: ...


class StreamSync:
    """Starts syncs, and merges the replies."""

    def __init__(self, core: Core, apply: Apply, sections: Sections, datagram_sync: DatagramSync, pause: Pause) -> None:
        self._core = core
        self._apply = apply
        self._sections = sections
        self._datagram_sync = datagram_sync
        self._pause = pause
        self._has_news = False
        self._partner: bytes | None = None
        self._number = 0
        self._cursor = 0
        self._young_at = NEVER
        self._differs_since: float | None = None
        self._backoff = 0.0
        """Seconds that rule (d) waits, if that is longer than its minimum."""
        self._no_news_at: dict[bytes, float] = {}

    def compare(self, message: Ping | Ack, now: float) -> None:
        """Compares the hashes of a ping or ack with this node's. Schedules a sync by the module's rules (a) to (d)."""
        table, sender, flags, summary = self._core.table, message.sender, message.flags, message.summary
        if summary.table_hash == table.hash:
            self._differs_since = None
            self._backoff /= 2
            self._no_news_at.pop(sender.node_id, None)  # the next difference is a new one, which a sync may repair
            return
        if self._differs_since is None:
            self._differs_since = now
        interval = self._core.settings.sync_interval
        if self._partner is not None or now - self._no_news_at.get(sender.node_id, NEVER) < interval:
            return
        quiet = self._core.quiet_seconds()
        bucket = summary.bucket
        young = flags & Flag.YOUNG or self._core.is_young(now)
        wait = min(max(quiet, self._backoff), interval)
        is_overdue = now - self._differs_since >= wait
        if is_overdue:
            self._backoff = min(2 * wait, interval)
        if (
            (flags & Flag.QUIET_TABLE and now - table.changed_at >= quiet)
            or (
                flags & Flag.QUIET_BUCKET
                and table.buckets[bucket] != summary.bucket_hash
                and now - table.bucket_changed_at[bucket] >= quiet
            )
            or (young and now - self._young_at >= _YOUNG_PAUSE)
            or is_overdue
        ):
            self._young_at = self._differs_since = now
            self.schedule(sender.node_id, self._core.rng.random() * self._core.settings.gossip_tick)

    def schedule(self, partner: bytes, after: float) -> None:
        """Schedules a sync with a member, unless another one is running, or the first one."""
        if self._partner is None and partner in self._core.table.living and not self._core.is_loading:
            self._partner = partner
            self._number += 1
            self._core.wake(Purpose.SYNC, after, number=self._number)

    def schedule_random(self) -> None:
        """Starts a sync with a random member."""
        for node_id in self._core.table.living.sample(self._core.rng, 1):
            self.schedule(node_id, 0.0)

    def begin(self, number: int) -> None:
        """Handles the timer set by `schedule`: sends the sync request."""
        if number == self._number and self._partner is not None:
            self._cursor = 0
            self._has_news = False
            self._ask(self._partner)

    def request(self, *, joining: bool, cursor: int = 0) -> bytes:
        """Returns a sync request. A joining node adds its sections and vitals to the first one."""
        core = self._core
        me = core.me
        body = [items.pack_hashes(core.table.buckets), core.table.packed(me)]
        if cursor:
            body.append(items.pack_cursor(cursor))
        elif joining:
            body += [items.pack_section(me.node_id, kind, held) for kind, held in me.sections.items()]
            if me.vitals is not None:
                body.append(items.pack_vitals(me.node_id, me.claim.generation, 0.0, me.vitals))
        flags = Flag.JOINING if joining else 0
        return wire.message(wire.SYNC, core.sender_claim, body, flags=flags)

    def _ask(self, partner: bytes) -> None:
        core = self._core
        address = core.table.address_of(partner)
        if address is None:
            self._partner = None
            return
        core.count("syncs asked")
        token = Token(Purpose.SYNC, number=self._number)
        core.ask(token, address, self.request(joining=False, cursor=self._cursor), _ASK_SECONDS)

    def on_outcome(self, number: int, outcome: Outcome, now: float) -> None:
        """Handles the reply to this node's sync request."""
        partner = self._partner
        if number != self._number or partner is None:
            return
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, Synced):
            self.merge_reply(
                reply, self._cursor, now, NewsSource.SYNC, functools.partial(self._on_merged, partner, reply)
            )
        elif isinstance(outcome, bytes) or not self._begin_pages(partner, now):
            self._partner = None

    def _on_merged(self, partner: bytes, reply: Synced, now: float, *, has_news: bool) -> None:
        """Requests the next buckets after a reply was merged, or ends the sync."""
        if reply.sender.node_id == partner and (address := self._core.table.address_of(partner)):
            self._core.record_answer(partner, address)
        self._has_news = has_news or self._has_news
        self._cursor = reply.items.cursor
        if self._cursor:
            self._ask(partner)
        else:
            self._complete(partner, now, has_news=self._has_news)

    def _begin_pages(self, partner: bytes, now: float) -> bool:
        """Continues by datagrams when TCP fails and the partner is alive. Returns False when that is not possible."""
        entry = self._core.table.get(partner)
        if entry is None or entry.shown is not State.ALIVE or entry.claim.address is None:
            return False
        on_end = functools.partial(self._on_pages_end, partner)
        return self._datagram_sync.begin(entry.claim.address, on_end, now, joining=False)

    def _on_pages_end(self, partner: bytes, ended: PagedSync, now: float) -> None:
        """Handles the end of a sync by datagrams."""
        self._partner = None
        if ended.is_complete:
            self._complete(partner, now, has_news=ended.has_news)

    def _complete(self, partner: bytes, now: float, *, has_news: bool) -> None:
        """Ends a complete sync. After one without news, `compare` skips this partner for up to a sync interval."""
        self._partner = None
        if not has_news:
            self._no_news_at[partner] = now
            if len(self._no_news_at) > len(self._core.table):
                interval = self._core.settings.sync_interval
                self._no_news_at = {node: at for node, at in self._no_news_at.items() if now - at < interval}

    def merge_reply(self, reply: Synced, start: int, now: float, origin: NewsSource, then: OnMerged) -> None:
        """Merges a reply, sends what its sender lacks, and pulls missing sections; then calls `then`.

        `start`: the bucket from which the request asked. A long reply is merged in later turns; a short one at once.
        """
        sender = reply.sender.node_id
        parsed, slices = reply.items._replace(bulk=()), reply.items.bulk
        with self._core.admission.news_from(origin):
            has_news = self._apply.merge_message(reply._replace(items=parsed), parsed.address, now).has_news
        rows = {row.claim.node_id: row for row in parsed.rows}
        if origin is NewsSource.JOIN:
            # The request held this node's row, and the seed merges it once its ping is acked. So do not push it again.
            rows.setdefault(self._core.me.node_id, self._core.me.row)

        def merge(part: Items, later: float) -> None:
            nonlocal has_news
            has_news = self._apply.merge_items(part, sender, later).has_news or has_news
            rows.update((row.claim.node_id, row) for row in part.rows)

        def end(later: float) -> None:
            exchanged = self._push_and_pull(reply, rows, start, later)
            if not reply.items.cursor:
                self._pause.on_sync_complete(later, stale=bool(reply.flags & Flag.STALE))
            then(later, has_news=has_news or exchanged)

        if slices:
            self._apply.backlog.add(slices, origin, merge, end)
        else:
            end(now)

    def _push_and_pull(self, reply: Synced, their_rows: Mapping[bytes, Row], start: int, now: float) -> bool:
        """Pushes what the reply's sender lacks, and pulls what this node lacks. Returns True if either was needed."""
        core, sender = self._core, reply.sender.node_id
        core.record_observed(reply.items.observed)
        if not reply.flags & Flag.STALE:
            self._pause.confirm_equal(reply.items.hashes, start=start, stop=reply.items.cursor or items.BUCKETS)
        newer = self._newer_than_theirs(reply, their_rows, start, now)
        if newer and (address := core.table.address_of(sender)):
            core.ask(Token(Purpose.PUSH), address, wire.message(wire.PUSH, core.sender_claim, newer), _ASK_SECONDS)
        wants = self._sections.missing(their_rows)
        if wants:
            self._sections.ask(sender, wants, now)
        if len(wants) > _MANY_SECTIONS:
            for node_id in dict.fromkeys(want.node_id for want in wants):
                self._sections.request_newer(core.table.edit(node_id), sender, now)
        return bool(newer) or bool(wants)

    def _newer_than_theirs(self, reply: Synced, their_rows: Mapping[bytes, Row], start: int, now: float) -> list[bytes]:
        """Returns the rows and sections that are newer here than in the reply, in the buckets that it covered."""
        core = self._core
        covered = range(start, reply.items.cursor or items.BUCKETS)
        differing = differing_buckets(core.table.buckets, reply.items.hashes)
        rows: list[bytes] = []
        sections: list[bytes] = []
        for entry in core.shareable_entries():
            node_id = entry.node_id
            bucket = bucket_of(node_id)
            if bucket not in differing or bucket not in covered or entry.reaped:
                continue
            theirs = their_rows.get(node_id)
            if theirs is None or self._is_newer(entry, theirs):
                rows.append(core.table.packed_with_age(entry, now))
                sections += _newer_sections(entry, theirs)
        return wire.fitting_prefix(rows + sections, BODY_BYTES)

    def _is_newer(self, entry: Entry, theirs: Row) -> bool:
        ours = entry.outgoing_row()
        if ours == theirs:
            return False
        joined = join(theirs.claim, ours.claim, self._core.settings.max_accusers)
        return joined is not theirs.claim or not set(ours.heads) <= set(theirs.heads)


def _newer_sections(entry: Entry, theirs: Row | None) -> list[bytes]:
    known: dict[int, tuple[int, int]] = {}
    if theirs is not None:
        known = {head.kind: (theirs.claim.generation, head.version) for head in theirs.heads}
    return [
        items.pack_section(entry.node_id, kind, held)
        for kind, held in entry.sections.items()
        if (held.generation, held.version) > known.get(kind, (0, 0))
    ]
