"""Joins the cluster: asks every seed for a sync, and tries again with exponential backoff until one answers.

A *sync* exchanges member tables. Each member has a row, and *sections* with the data that it publishes. This code does
no I/O: it returns effects to its caller, the *shell*.

The phases
----------
    resolving ---> asking <---> loading ---> joined
        ^           |  |                       ^
        |           |  +-----------------------+    the table fits one page
        +- pausing <+                               every address has failed

- resolving: the shell looks up the seeds. `join` begins here. A node with remembered addresses (see `seeds.py`) asks
  those as soon as it starts.
- asking: one attempt asks the seeds in random order, then some remembered addresses, three at a time over TCP. A busy
  seed names members, of which one is added to the attempt. Where TCP fails, a sync by datagrams is tried as well.
- loading: a large table comes in pages, each with the sections of its members. The node takes them from the first seed
  that answers, and has no other sync until the last page. Another sync would bring the remaining rows first, and their
  sections only later, at a limited rate. If a page fails, the attempt goes on with its remaining addresses.
- pausing: the attempt has failed, and a timer starts the next attempt. The node never gives up.
- joined: a sync is complete, and the node announces itself. It has also joined once it has served a sync and knows a
  living member, or if it is its own only seed. This phase is final. The node still asks the remaining seeds at which it
  knows no living member, once each, because they may be in a separate cluster. `SeedSearch` then looks for them.

No single field holds the phase, because the phases can overlap. A new command to join starts an attempt at once, also
during a pause, and after the node has joined. During loading, that attempt asks nobody until the pages have ended. A
sync by datagrams runs beside the later attempts, and may finish first.

For example, a node has four seeds, which are all switched off:

     0 s    it asks three seeds
     5 s    they time out; it tries them by datagrams, and asks the fourth seed
    10 s    the fourth times out too, so the first attempt has failed

The pauses are then 1, 2, 4, 8, 10, 10 ... s, each times a random factor from 0.5 to 1.5. The second failure is logged.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ..dissemination.broadcast import Broadcaster
from ..state.core import NodeCore
from ..state.rate_limits import UpdateOrigin
from ..values.address import address_text
from ..values.effects import Outcome, Purpose, ResolveSeeds, TimedOut, Token
from ..values.member import Address
from ..wire.messages import MemberRow, SyncRefusal, SyncReply
from .datagram_sync import DatagramSync, DatagramSyncSession
from .seeds import SeedSearch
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
_FIRST_PAUSE = 1.0  # seconds; doubles at each failed attempt, up to the retry interval
_MAX_DOUBLINGS = 15  # without a limit, the power of two would overflow a float after some hours


class _SeedRequest(NamedTuple):
    """The request for one page of a sync with a seed."""

    address: Address
    joining: bool
    """True if it asks for sections and vitals too, as a node does that knows no living member."""
    cursor: int = 0
    """The position in the table (a bucket of ids) at which the page begins."""
    is_loading: bool = False
    """True for the later pages of the first sync. This request has set `is_loading_table`, and must clear it."""
    retries: int = 0
    """Number of times that this page has timed out."""


class Joiner:
    """Runs the attempts to join. It also sets the core's `is_joining` and `is_loading_table`, which others read."""

    def __init__(
        self,
        core: NodeCore,
        broadcaster: Broadcaster,
        datagram_sync: DatagramSync,
        stream_sync: StreamSync,
        search: SeedSearch,
    ) -> None:
        self._core = core
        self._broadcaster = broadcaster
        self._datagram_sync = datagram_sync
        self._stream_sync = stream_sync
        self._search = search
        self.joined: bool = False
        """True in the phase "joined". It stays True if all other members die."""

        # An address of an attempt passes through these four in order. The attempt has ended when all are empty.
        self._redirected: list[Address] = []
        """Members that a busy seed has named, during `_BUSY_PAUSE`. Other addresses begin in `_waiting`."""
        self._waiting: list[Address] = []
        """The addresses that have yet to be asked, in order. A new attempt replaces them."""
        self._asked: dict[int, _SeedRequest] = {}
        """The requests that await their reply, by the number in their token."""
        self._merging = 0
        """Number of replies that are being merged. A long reply takes several turns of the event loop."""

        self._last_number = 0
        """The number in the token of the latest request."""
        self._failed_attempts = 0
        """Number of attempts that have failed; 0 once the node has joined."""
        self._is_pausing = False
        """True while the timer for the next attempt runs. An attempt that fails meanwhile sets no second timer."""

    @property
    def is_awaiting_seed(self) -> bool:
        """True while the reply of a seed is awaited or merged."""
        return bool(self._asked or self._merging)

    def has_living_member_at(self, address: Address) -> bool:
        """Returns True if a living member has this address."""
        return any(entry.status.address == address and entry.is_living for entry in self._core.table)

    # Resolving

    def join(self) -> None:
        """Asks all seeds, even if this node has joined already."""
        self._search.on_join_command()
        self._core.is_joining = not self.joined
        self._core.emit(ResolveSeeds())

    def on_seeds_resolved(self, addresses: Sequence[Address], now: float) -> None:
        """Takes the current addresses of the seeds. Starts an attempt, unless the search has asked for them."""
        self._search.set_seeds(addresses)
        if self._search.is_resolving:
            self._search.ping_lost_address(now)
            return
        is_own_only_seed = bool(addresses) and not self._search.seeds
        if is_own_only_seed:
            self.mark_joined()
        self._waiting = self._addresses_to_ask()
        self._ask_next_addresses()

    def _addresses_to_ask(self) -> list[Address]:
        """Returns the addresses of one attempt."""
        core = self._core
        # 1. All seeds, in random order, so that the joins of many nodes spread over them.
        addresses = core.rng.sample(self._search.seeds, len(self._search.seeds))
        if self.joined:
            return addresses
        # 2. Some addresses of an earlier run.
        remembered = self._search.remembered.addresses
        addresses += core.rng.sample(remembered, min(_MAX_REMEMBERED, len(remembered)))
        # 3. After a failure, one living member. A ping or a first page can bring members before the node has joined.
        members = core.table.living.sample(core.rng, 1 if self._failed_attempts else 0)
        addresses += filter(None, map(core.table.address_of, members))
        return list(dict.fromkeys(addresses))

    # Asking

    def _ask_next_addresses(self) -> None:
        """Asks as many waiting addresses as it may. Begins the pause if the attempt has ended without a join."""
        core = self._core
        while self._waiting and len(self._asked) < _AT_ONCE and not core.is_loading_table:
            address = self._waiting.pop(0)
            is_needless = address == core.address or (self.joined and self.has_living_member_at(address))
            if not is_needless:
                self._send_sync_request(_SeedRequest(address, joining=not core.table.living))
        has_ended = not (self._redirected or self._waiting or self.is_awaiting_seed)
        if has_ended and not self.joined and not self._is_pausing:
            self._back_off()

    def _send_sync_request(self, request: _SeedRequest) -> None:
        self._last_number += 1
        self._asked[self._last_number] = request
        payload = self._stream_sync.build_sync_request(joining=request.joining, cursor=request.cursor)
        self._core.send_tcp_request(
            Token(Purpose.JOIN, number=self._last_number), request.address, payload, _ASK_SECONDS
        )

    def on_sync_outcome(self, number: int, outcome: Outcome, now: float) -> None:
        """Handles the reply of a seed, or the failure of the request."""
        request = self._asked.pop(number, None)
        if request is None:
            return
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, SyncReply):
            self._merge_page(reply, request, now)
        elif request.is_loading:
            self._on_page_failed(request, outcome)
        elif isinstance(reply, SyncRefusal):
            self._follow_redirect(reply.items.rows)
        elif not self.joined:
            self._try_datagram_sync(request.address, outcome, now)
        self._ask_next_addresses()

    def _follow_redirect(self, rows: Iterable[MemberRow]) -> None:
        """Asks one of the members that a busy seed named, after a short pause. If it named none, asks any seed."""
        core = self._core
        offered = [address for row in rows if (address := row.status.address) is not None and address != core.address]
        if candidates := offered or self._search.seeds:
            self._redirected.append(core.rng.choice(candidates))
            core.set_timer(Purpose.JOIN, core.rng.uniform(*_BUSY_PAUSE), number=_REDIRECT)

    def _try_datagram_sync(self, address: Address, outcome: Outcome, now: float) -> None:
        """Starts a sync by datagrams after a TCP request has failed, because a firewall may block only TCP."""
        # In the first attempt only a timeout counts. A refused connection usually means that the seed is yet to start.
        if isinstance(outcome, TimedOut) or self._failed_attempts:
            self._datagram_sync.start_sync(
                address, self._on_datagram_sync_end, now, joining=not self._core.table.living
            )

    def _on_datagram_sync_end(self, ended: DatagramSyncSession, now: float) -> None:
        """Handles the end of a sync by datagrams. A failure needs nothing, because the attempts have not waited."""
        if ended.is_complete:
            self._complete_join(now)
        elif ended.refusal is not None:
            self._follow_redirect(ended.refusal.items.rows)

    # Loading

    def _merge_page(self, reply: SyncReply, request: _SeedRequest, now: float) -> None:
        """Merges one page of a seed's table. `_on_page_merged` follows, at once or in a later turn."""
        begins_loading = _has_next_page(reply, request) and not self.joined and not request.is_loading
        if begins_loading:
            if self._core.is_loading_table:
                return  # another seed was quicker
            self._core.is_loading_table = True
            request = request._replace(is_loading=True)
        is_first_sync = request.is_loading or not self.joined
        origin = UpdateOrigin.JOIN if is_first_sync else UpdateOrigin.SYNC  # JOIN lifts the rate limit on new members
        self._merging += 1
        then = functools.partial(self._on_page_merged, reply, request)
        self._stream_sync.merge_reply(reply, request.cursor, now, origin, then)

    def _on_page_merged(self, reply: SyncReply, request: _SeedRequest, now: float, *, has_updates: bool) -> None:
        """Asks for the next page, or completes the sync."""
        del has_updates  # a seed's reply completes the join even without news
        self._merging -= 1
        self._core.record_reached_address(reply.sender.node_id, request.address)
        if _has_next_page(reply, request):
            self._send_sync_request(request._replace(cursor=reply.items.cursor, retries=0))
            return
        self._complete_join(now)
        if request.is_loading:
            self._core.is_loading_table = False
            self._ask_next_addresses()

    def _on_page_failed(self, request: _SeedRequest, outcome: Outcome) -> None:
        """Retries a later page of the first sync, or gives up this seed. The pages so far stay in the table."""
        if isinstance(outcome, TimedOut) and request.retries < _PAGE_RETRIES:
            self._send_sync_request(request._replace(retries=request.retries + 1))
        else:
            self._core.is_loading_table = False  # the next sync compares tables, and pulls the sections

    # Pausing

    def _back_off(self) -> None:
        """Counts a failed attempt, and sets the timer for the next attempt."""
        core = self._core
        self._failed_attempts += 1
        if self._failed_attempts % _NOTED_TRIES == 2:
            tried = ", ".join(map(address_text, self._search.seeds)) or "no seed has an address"
            hint = "run shoal doctor; usual causes: another key or cluster name, a wrong address, a firewall"
            core.log_warning("join.failed", tries=self._failed_attempts, seeds=tried, hint=hint)
        doublings = min(self._failed_attempts - 1, _MAX_DOUBLINGS)
        pause = min(core.settings.retry_interval, _FIRST_PAUSE * 2**doublings)
        self._is_pausing = True
        core.set_timer(Purpose.JOIN, pause * (0.5 + core.rng.random()))

    def on_backoff_timer(self, number: int) -> None:
        """Ends a pause: asks the members that busy seeds have named, or starts the next attempt."""
        if number == _REDIRECT:
            self._waiting += self._redirected
            self._redirected = []
            self._ask_next_addresses()
        else:
            self._is_pausing = False
            if not self.joined:
                self._core.emit(ResolveSeeds())

    # Joined

    def _complete_join(self, now: float) -> None:
        """Handles a complete sync with a seed. After the first, the node announces itself."""
        if self.joined:
            return
        core = self._core
        self.mark_joined()
        self._broadcaster.queue_row(core.me.node_id, now, first=True)
        self._broadcaster.gossip_now(now)
        # Nodes that join at the same time can miss each other, so one more sync follows, with a random member.
        core.set_timer(Purpose.EXTRA, core.settings.extra_sync_after * (0.8 + 0.4 * core.rng.random()))

    def mark_joined(self) -> None:
        """Records that this node has joined: a sync is complete, in either direction, or this node is the only seed."""
        self.joined = True
        self._failed_attempts = 0
        self._core.is_joining = False


def _has_next_page(reply: SyncReply, request: _SeedRequest) -> bool:
    """Returns True if another page follows. The last page has the cursor 0."""
    return reply.items.cursor > request.cursor
