"""Joins the cluster: asks every seed for a sync, and tries again with increasing random pauses until one answers.

Seeds are resolved again at each attempt. A busy seed names members to ask instead. Addresses remembered from an earlier
run are asked like seeds, so that a cluster that went down completely starts again without seeds. The node keeps looking
for remembered addresses where it found nobody, because nodes there may have formed a separate cluster.

A large table comes in pages, each with the sections of its members. The node takes them from one seed, and has no other
sync until the last page. Another sync would bring the remaining rows without sections, and at a limited rate.

`Node` starts the join; `engine/periodic` starts the search for lost seeds.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ..dissemination.broadcast import Broadcast
from ..membership.unknown_senders import UnknownSenders
from ..state.core import Core
from ..state.entry import Entry
from ..state.rate_limits import NewsSource
from ..values.address import address_text
from ..values.effects import Outcome, Purpose, ResolveSeeds, TimedOut, Token
from ..values.member import Address, State
from ..wire.messages import Row, Synced, SyncRefusal
from .datagram_sync import DatagramSync, PagedSync
from .stream_sync import StreamSync

_AT_ONCE = 3  # seeds asked in parallel
# Limit of remembered addresses asked in one attempt. They may all be dead, and each can take `_ASK_SECONDS`.
_MAX_REMEMBERED = 3
_ASK_SECONDS = 5.0
# Limit of retries for a later page that times out. An overloaded seed is still faster than the syncs that replace it.
_PAGE_RETRIES = 2
_BUSY_PAUSE = (0.05, 0.15)
_REDIRECT = -1  # timer number for `_BUSY_PAUSE`, the wait after a busy seed's reply
# Failed attempts between two log events: about one event a minute with the lan profile. The first failure is not
# logged, because it is common when all nodes start at once.
_NOTED_TRIES = 6
_FIRST_PAUSE = 0.5  # seconds; doubles at each failed attempt, up to the retry interval
# Up to this many addresses of lost members are stored for the next start, or one for each living member if that is
# more. They suffice to find the rest of a cluster. With more, the next start would be slow to reach a living member.
_MIN_LOST = 8


class _SeedRequest(NamedTuple):
    """The request for one page of a sync with a seed."""

    address: Address
    joining: bool
    """True if it asks for sections and vitals too."""
    cursor: int = 0
    is_loading: bool = False
    """True for the later pages of the first sync."""
    retries: int = 0


class Joiner:
    """Joins the cluster, and looks for seeds that did not answer."""

    def __init__(
        self,
        core: Core,
        broadcast: Broadcast,
        datagram_sync: DatagramSync,
        stream_sync: StreamSync,
        unknown_senders: UnknownSenders,
    ) -> None:
        self._core = core
        self._broadcast = broadcast
        self._datagram_sync = datagram_sync
        self._stream_sync = stream_sync
        self._unknown_senders = unknown_senders
        self.remembered: list[Address] = []
        self._answered_before: frozenset[Address] = frozenset()
        self.seeds: list[Address] = []
        self.joined: bool = False
        self._asked: dict[int, _SeedRequest] = {}
        self._waiting: list[Address] = []
        self._redirected: list[Address] = []
        self._merging = 0
        """Number of seed replies that are being merged."""
        self._number = 0
        self._tries = 0
        self._has_retry_timer = False
        self._seeded = False
        """True after the first `join`: the caller has seeds, even if none of them resolves."""
        self._pinging_lost = False
        self._remembered_at: float | None = None

    @property
    def is_asking(self) -> bool:
        """True while the reply of a seed is awaited or merged."""
        return bool(self._asked or self._merging)

    def remember(self, addresses: Iterable[Address]) -> None:
        """Stores the addresses that answered in an earlier run."""
        self.remembered = list(addresses)
        self._answered_before = frozenset(self.remembered)

    def join(self) -> None:
        """Asks all seeds, even if this node has joined already."""
        self._pinging_lost = False
        self._seeded = True
        self._core.joining = not self.joined
        self._core.emit(ResolveSeeds())

    def on_resolved(self, addresses: Iterable[Address], now: float) -> None:
        """Takes the current addresses of the seeds."""
        core = self._core
        resolved = list(dict.fromkeys(addresses))
        self.seeds = [address for address in resolved if address != core.address]
        if self._pinging_lost:
            self._pinging_lost = False
            unreached = self.unreached()
            if unreached:
                self._unknown_senders.ping(core.rng.choice(unreached), now)
            return
        if resolved and not self.seeds:
            self.mark_joined()
        self._waiting = core.rng.sample(self.seeds, len(self.seeds))
        if not self.joined:
            self._waiting = list(dict.fromkeys(self._waiting + self._others()))
        self._ask_next()

    def _others(self) -> list[Address]:
        """Returns addresses to ask besides the seeds: some remembered ones, and after a failure one living member."""
        core = self._core
        known = core.rng.sample(self.remembered, min(_MAX_REMEMBERED, len(self.remembered)))
        drawn = core.table.living.sample(core.rng, 1 if self._tries else 0)
        return [*known, *filter(None, map(core.table.address_of, drawn))]

    def unreached(self) -> list[Address]:
        """Returns the seeds where no living member is known, and the remembered addresses where no member was found."""
        living = {entry.claim.address for entry in self._core.table if entry.is_living}
        seeds = [address for address in self.seeds if address not in living]
        return list(dict.fromkeys(seeds + self.missing_addresses()))

    def forget(self, address: Address) -> bool:
        """Forgets an address of an earlier run. Returns False when it was not remembered."""
        known = address in self.remembered
        self.remembered = [other for other in self.remembered if other != address]
        return known

    def missing_addresses(self) -> list[Address]:
        """Returns the remembered addresses that belong to no known member. Dead members are looked for separately."""
        if not self.remembered:
            return []
        known = {entry.claim.address for entry in self._core.table}
        return [address for address in self.remembered if address not in known]

    def count_lost(self) -> int:
        """Returns the number of addresses to look for; at least 1 when there are seeds.

        The name of a seed can belong to another machine by now, which the known addresses do not show.
        """
        return max(len(self.unreached()), int(self._seeded))

    def snapshot(self) -> tuple[Address, ...]:
        """Returns the addresses to remember for the next run: of living members, and of the most recently lost nodes.

        Only addresses that answered this node are included. Others may be invented, and would be asked indefinitely.
        """
        table = self._core.table
        entries = [entry for entry in table.entries(table.living) if self._answered_at(entry)]
        lasting = (entry for entry in table.entries(table.gone) if not entry.is_transient)
        dead = [entry for entry in lasting if entry.shown is State.DEAD and self._answered_at(entry)]
        dead.sort(key=lambda entry: -entry.ended_at)
        lost = [*(entry.claim.address for entry in dead), *self.missing_addresses()]
        lost = lost[: max(_MIN_LOST, len(entries))]
        addresses = dict.fromkeys([*(entry.claim.address for entry in entries), *lost])
        return tuple(address for address in addresses if address is not None)

    def _answered_at(self, entry: Entry) -> bool:
        """Returns True if the member answered at the address that it claims, in this run or an earlier one."""
        address = entry.claim.address
        return address is not None and (entry.reached == address or address in self._answered_before)

    def reap(self, now: float) -> None:
        """Drops remembered addresses that belong to known members, and all of them after `forget_after`."""
        if self._remembered_at is None:
            self._remembered_at = now
        lost = now - self._remembered_at >= self._core.settings.forget_after
        self.remembered = [] if lost else self.missing_addresses()

    def ping_lost_seed(self) -> None:
        """Resolves the seeds again and pings an address that has not answered."""
        self._pinging_lost = True
        self._core.emit(ResolveSeeds())

    def mark_joined(self) -> None:
        """Records that this node has joined: a sync is complete, in either direction, or this node is the only seed."""
        self.joined = True
        self._tries = 0
        self._core.joining = False

    def retry(self, number: int) -> None:
        """Handles the join timer: asks the members that a busy seed named, or starts the next attempt to join."""
        if number == _REDIRECT:
            self._waiting += self._redirected
            self._redirected = []
            self._ask_next()
        else:
            self._has_retry_timer = False
            if not self.joined:
                self._core.emit(ResolveSeeds())

    def _ask_next(self) -> None:
        while self._waiting and len(self._asked) < _AT_ONCE and not self._core.is_loading:
            address = self._waiting.pop(0)
            if address != self._core.address and not (self.joined and self.is_member(address)):
                self._ask(_SeedRequest(address, joining=not self._core.table.living))
        busy = self._asked or self._waiting or self._redirected or self._merging
        if not busy and not self.joined and not self._has_retry_timer:
            self._tries += 1
            if self._tries % _NOTED_TRIES == 2:
                tried = ", ".join(map(address_text, self.seeds)) or "no seed has an address"
                hint = "run shoal doctor; usual causes: another key or cluster name, a wrong address, a firewall"
                self._core.note("join.failed", tries=self._tries, seeds=tried, hint=hint)
            pause = min(self._core.settings.retry_interval, _FIRST_PAUSE * 2 ** min(self._tries, 16))
            self._has_retry_timer = True
            self._core.wake(Purpose.JOIN, pause * (0.5 + self._core.rng.random()))

    def is_member(self, address: Address) -> bool:
        """Returns True if a living member has this address."""
        return any(entry.claim.address == address and entry.is_living for entry in self._core.table)

    def _ask(self, request: _SeedRequest) -> None:
        self._number += 1
        self._asked[self._number] = request
        payload = self._stream_sync.request(joining=request.joining, cursor=request.cursor)
        self._core.ask(Token(Purpose.JOIN, number=self._number), request.address, payload, _ASK_SECONDS)

    def on_outcome(self, number: int, outcome: Outcome, now: float) -> None:
        """Handles the reply of a seed."""
        request = self._asked.pop(number, None)
        if request is None:
            return
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, Synced):
            self._merge_reply(reply, request, now)
        elif request.is_loading and isinstance(outcome, TimedOut) and request.retries < _PAGE_RETRIES:
            self._ask(request._replace(retries=request.retries + 1))
        elif request.is_loading:
            self._core.is_loading = False  # the next attempt compares tables, and pulls the sections
        elif isinstance(reply, SyncRefusal):
            self._redirect(reply.items.rows)
        elif not self.joined and (isinstance(outcome, TimedOut) or self._tries):
            # The seed does not answer over TCP, so try datagrams. TCP is tried again at the same time.
            self._datagram_sync.begin(request.address, self._on_pages_end, now, joining=not self._core.table.living)
        self._ask_next()

    def _on_pages_end(self, ended: PagedSync, now: float) -> None:
        """Handles the end of a sync by datagrams."""
        if ended.is_complete:
            self._complete(now)
        elif ended.refusal is not None:
            self._redirect(ended.refusal.items.rows)

    def _merge_reply(self, reply: Synced, request: _SeedRequest, now: float) -> None:
        core, cursor = self._core, reply.items.cursor
        is_first = request.is_loading or not self.joined
        has_more = cursor > request.cursor
        if is_first and has_more and not request.is_loading:
            if core.is_loading:
                return  # another seed was quicker
            core.is_loading = True
            request = request._replace(is_loading=True)
        self._merging += 1

        def then(later: float, *, has_news: bool) -> None:
            del has_news  # a seed's reply completes the join even without news
            self._merging -= 1
            core.record_answer(reply.sender.node_id, request.address)
            if has_more:
                self._ask(request._replace(cursor=cursor, retries=0))
                return
            self._complete(later)
            if request.is_loading:
                core.is_loading = False
                self._ask_next()

        origin = NewsSource.JOIN if is_first else NewsSource.SYNC
        self._stream_sync.merge_reply(reply, request.cursor, now, origin, then)

    def _complete(self, now: float) -> None:
        """Handles a complete sync with a seed."""
        first = not self.joined
        self.mark_joined()
        if first:
            core = self._core
            self._broadcast.queue_row(core.me.node_id, now, first=True)
            self._broadcast.burst(now)
            core.wake(Purpose.EXTRA, core.settings.extra_sync_after * (0.8 + 0.4 * core.rng.random()))

    def _redirect(self, rows: Iterable[Row]) -> None:
        """Asks one of the members that a busy seed named, after a short pause."""
        core = self._core
        offered = [address for row in rows if (address := row.claim.address) is not None and address != core.address]
        if offered or self.seeds:
            self._redirected.append(core.rng.choice(offered or self.seeds))
            core.wake(Purpose.JOIN, core.rng.uniform(*_BUSY_PAUSE), number=_REDIRECT)
