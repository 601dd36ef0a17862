"""Joins the cluster: asks the seed nodes for their member tables, and retries with backoff until one answers.

A *sync* exchanges member tables. Each member has a row, and *sections* with the data that it publishes. This code does
no I/O: it returns effects to its caller.

The phases
----------
    resolving ---> asking <---> loading ---> joined
        ^           |  |                       ^
        |           |  +-----------------------+    the table fits one page
        +- backoff <+                               every address has failed

- resolving: the caller looks up the seeds. `join` begins here. A node with remembered addresses (see `seeds.py`) asks
  those as soon as it starts.
- asking: one attempt asks the seeds in random order, then some remembered addresses, three at a time over TCP. A busy
  seed names members, of which one is added to the attempt. Where TCP fails, a sync by datagrams is tried as well.
- loading: a large table comes in pages, each with the sections of its members. The node takes them from the first seed
  that answers, and has no other sync until the last page. Another sync would bring the remaining rows first, and their
  sections only later, at a limited rate. If a page fails, the attempt goes on with its remaining addresses.
- backoff: the attempt has failed, and a timer starts the next attempt. The node never gives up.
- joined: a sync is complete, and the node announces itself. It has also joined once it has served a sync and knows a
  living (alive or suspect) member, or if it is its own only seed. This phase is final. The node still asks the
  remaining seeds at which it knows no living member, once each, because they may be in a separate cluster.
  `SeedSearch` then looks for them.

No single field holds the phase, because the phases can overlap. A new command to join starts an attempt at once, also
during a backoff, and after the node has joined. During loading, that attempt asks nobody until the pages have ended. A
sync by datagrams runs beside the later attempts, and may finish first.

For example, a node has four seeds, which are all switched off:

     0 s    it asks three seeds
     5 s    they time out; it tries them by datagrams, and asks the fourth seed
    10 s    the fourth times out too, so the first attempt has failed

The backoff is then 1, 2, 4, 8, 10, 10 ... s, each times a random factor from 0.5 to 1.5. The second failure is logged.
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

_MAX_PARALLEL_REQUESTS = 3  # number of seed nodes that are asked for their member table at the same time
# Maximum number of addresses from an earlier run that one join attempt tries. Each may be dead and cost a timeout.
_MAX_REMEMBERED_PER_ATTEMPT = 3
_REQUEST_TIMEOUT_SECONDS = 5.0
# A large member table is downloaded from a seed in several requests. This is how often one of them, other than the
# first, is retried after a timeout. Even an overloaded seed is faster than getting the rest from routine table
# exchanges.
_PAGE_RETRIES = 2
_REDIRECT_DELAY_RANGE_SECONDS = (0.05, 0.15)
_REDIRECT = -1  # Marks the timer for the short wait before contacting a member that a busy seed has suggested.
# Number of failed join attempts between two log events: about one event a minute with the lan profile. The first
# failure is not logged, because it is common when all nodes start at once.
_FAILURES_PER_LOG_EVENT = 6
_FIRST_BACKOFF_SECONDS = 1.0  # The backoff doubles with each failed join attempt, up to the retry interval.
_MAX_BACKOFF_DOUBLINGS = 15  # Caps the exponent of the backoff, which would overflow a float after some hours.


class _SeedRequest(NamedTuple):
    """A request to a seed node for its member table, or for the next part of a large table."""

    address: Address
    joining: bool
    """True to request all data about the members, not only their statuses. Set if this node knows no live peer."""
    cursor: int = 0
    """The index of the part of the member table (hash bucket) with which the reply should begin."""
    is_loading: bool = False
    """True for a follow-up request while a joining node downloads a large member table.

    `NodeCore.is_loading_table` must be cleared when that download ends.
    """
    retries: int = 0
    """Number of times that this request has timed out."""


class Joiner:
    """Joins the cluster through the seeds, with retries. Keeps `NodeCore.is_joining` and `is_loading_table` current."""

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
        """True once this node has joined the cluster. It stays True if all other members die."""

        # During a join attempt, an address to contact moves through the following four attributes: suggested, waiting,
        # asked, reply being merged. The attempt has ended when all four are empty.
        self._redirected: list[Address] = []
        """Members that busy seeds have suggested asking instead. They move to `_waiting` after a short delay."""
        self._waiting: list[Address] = []
        """The addresses that this join attempt has yet to ask, in order. A new attempt replaces the list."""
        self._pending_requests: dict[int, _SeedRequest] = {}
        """The unanswered requests for a member table, by the number in their `Token`."""
        self._merging_count = 0
        """Number of replies that are being merged. A long reply takes several turns of the event loop."""

        self._last_request_number = 0
        """Counter that numbers the requests to seeds, so that each reply can be matched to its request."""
        self._failed_attempts = 0
        """Number of attempts that have failed; 0 once the node has joined."""
        self._is_backing_off = False
        """True while the timer for the next join attempt runs. An attempt that fails meanwhile sets no second timer."""

    @property
    def is_awaiting_seed(self) -> bool:
        """True while a request to a seed node is unanswered, or its reply is still being merged."""
        return bool(self._pending_requests or self._merging_count)

    def has_living_member_at(self, address: Address) -> bool:
        """Returns True if an alive or suspect member has this address."""
        return any(entry.status.address == address and entry.is_living for entry in self._core.table)

    # Resolving

    def join(self) -> None:
        """Starts a join attempt, even if this node has joined already. The first step looks up the seeds' addresses."""
        self._search.on_join_command()
        self._core.is_joining = not self.joined
        self._core.emit(ResolveSeeds())

    def on_seeds_resolved(self, addresses: Sequence[Address], now: float) -> None:
        """Stores the resolved addresses of the seeds, and starts a join attempt.

        The lookup may instead have been made for the periodic search for missing peers (`SeedSearch`). Then this only
        pings one address at which no peer is known.
        """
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
        """Returns the addresses that one join attempt asks for their member table, in order."""
        core = self._core
        # 1. All seeds, in random order, so that the joins of many nodes spread over them.
        addresses = core.rng.sample(self._search.seeds, len(self._search.seeds))
        if self.joined:
            return addresses
        # 2. Some addresses at which peers answered in an earlier run of this node.
        remembered = self._search.remembered.addresses
        addresses += core.rng.sample(remembered, min(_MAX_REMEMBERED_PER_ATTEMPT, len(remembered)))
        # 3. After a failed attempt, one alive or suspect member. A node can know members before it has joined, from a
        # ping or from a partly downloaded table.
        members = core.table.living.sample(core.rng, 1 if self._failed_attempts else 0)
        addresses += filter(None, map(core.table.address_of, members))
        return list(dict.fromkeys(addresses))

    # Asking

    def _ask_next_addresses(self) -> None:
        """Asks the next few addresses for their member table. If all have failed, schedules another join attempt."""
        core = self._core
        while self._waiting and len(self._pending_requests) < _MAX_PARALLEL_REQUESTS and not core.is_loading_table:
            address = self._waiting.pop(0)
            is_needless = address == core.address or (self.joined and self.has_living_member_at(address))
            if not is_needless:
                self._send_sync_request(_SeedRequest(address, joining=not core.table.living))
        has_ended = not (self._redirected or self._waiting or self.is_awaiting_seed)
        if has_ended and not self.joined and not self._is_backing_off:
            self._back_off()

    def _send_sync_request(self, request: _SeedRequest) -> None:
        self._last_request_number += 1
        self._pending_requests[self._last_request_number] = request
        payload = self._stream_sync.build_sync_request(joining=request.joining, cursor=request.cursor)
        self._core.send_tcp_request(
            Token(Purpose.JOIN, number=self._last_request_number), request.address, payload, _REQUEST_TIMEOUT_SECONDS
        )

    def on_sync_outcome(self, number: int, outcome: Outcome, now: float) -> None:
        """Handles a seed's reply to a request for its member table, or the failure of that request."""
        request = self._pending_requests.pop(number, None)
        if request is None:
            return
        reply = self._core.decode_reply(outcome)
        if isinstance(reply, SyncReply):
            self._merge_page(reply, request, now)
        elif request.is_loading:
            self._retry_page_or_abandon_seed(request, outcome)
        elif isinstance(reply, SyncRefusal):
            self._follow_redirect(reply.items.rows)
        elif not self.joined:
            self._fall_back_to_udp(request.address, outcome, now)
        self._ask_next_addresses()

    def _follow_redirect(self, rows: Iterable[MemberRow]) -> None:
        """Schedules asking one of the members that a busy seed suggested, or any seed if it suggested none."""
        core = self._core
        suggested = [address for row in rows if (address := row.status.address) is not None and address != core.address]
        if candidates := suggested or self._search.seeds:
            self._redirected.append(core.rng.choice(candidates))
            core.set_timer(Purpose.JOIN, core.rng.uniform(*_REDIRECT_DELAY_RANGE_SECONDS), number=_REDIRECT)

    def _fall_back_to_udp(self, address: Address, outcome: Outcome, now: float) -> None:
        """Asks a seed for its member table over UDP after TCP has failed, because a firewall may block only TCP."""
        # In the first join attempt, try UDP only after a timeout. A refused connection usually means that the seed has
        # not started yet.
        if isinstance(outcome, TimedOut) or self._failed_attempts:
            self._datagram_sync.start_sync(
                address, self._on_datagram_sync_end, now, joining=not self._core.table.living
            )

    def _on_datagram_sync_end(self, ended: DatagramSyncSession, now: float) -> None:
        """Completes the join if a seed's member table arrived over UDP. If the seed was busy, asks another node.

        A failure needs no handling, because the join attempts over TCP have continued meanwhile.
        """
        if ended.is_complete:
            self._complete_join(now)
        elif ended.refusal is not None:
            self._follow_redirect(ended.refusal.items.rows)

    # Loading

    def _merge_page(self, reply: SyncReply, request: _SeedRequest, now: float) -> None:
        """Merges one reply with a part of a seed's member table, then calls `_on_page_merged`.

        A long reply is merged over several turns of the event loop, so that call may come later.
        """
        begins_loading = _has_next_page(reply, request) and not self.joined and not request.is_loading
        if begins_loading:
            if self._core.is_loading_table:
                return  # This node is already loading the table of another seed.
            self._core.is_loading_table = True
            request = request._replace(is_loading=True)
        is_first_sync = request.is_loading or not self.joined
        # New members are normally accepted at a limited rate. The origin JOIN lifts that limit.
        origin = UpdateOrigin.JOIN if is_first_sync else UpdateOrigin.SYNC
        self._merging_count += 1
        on_merged = functools.partial(self._on_page_merged, reply, request)
        self._stream_sync.merge_reply(reply, request.cursor, now, origin, on_merged)

    def _on_page_merged(self, reply: SyncReply, request: _SeedRequest, now: float, *, has_updates: bool) -> None:
        """Requests the next part of the seed's member table, or completes the join if this part was the last."""
        del has_updates  # A seed's reply completes the join even if it has no updates.
        self._merging_count -= 1
        self._core.record_reached_address(reply.sender.node_id, request.address)
        if _has_next_page(reply, request):
            self._send_sync_request(request._replace(cursor=reply.items.cursor, retries=0))
            return
        self._complete_join(now)
        if request.is_loading:
            self._core.is_loading_table = False
            self._ask_next_addresses()

    def _retry_page_or_abandon_seed(self, request: _SeedRequest, outcome: Outcome) -> None:
        """Handles a failure in the middle of downloading a seed's member table: retries a timeout, or gives up.

        The members received so far are kept.
        """
        if isinstance(outcome, TimedOut) and request.retries < _PAGE_RETRIES:
            self._send_sync_request(request._replace(retries=request.retries + 1))
        else:
            self._core.is_loading_table = False  # A later exchange of member tables will bring the rest.

    # Backoff

    def _back_off(self) -> None:
        """Counts a failed attempt, and sets the timer for the next attempt."""
        core = self._core
        self._failed_attempts += 1
        if self._failed_attempts % _FAILURES_PER_LOG_EVENT == 2:
            tried = ", ".join(map(address_text, self._search.seeds)) or "no seed has an address"
            hint = "run shoal doctor; usual causes: another key or cluster name, a wrong address, a firewall"
            core.log_warning("join.failed", tries=self._failed_attempts, seeds=tried, hint=hint)
        doublings = min(self._failed_attempts - 1, _MAX_BACKOFF_DOUBLINGS)
        backoff = min(core.settings.retry_interval, _FIRST_BACKOFF_SECONDS * 2**doublings)
        self._is_backing_off = True
        core.set_timer(Purpose.JOIN, backoff * (0.5 + core.rng.random()))

    def on_join_retry_timer(self, number: int) -> None:
        """Continues joining after a wait.

        With the timer number `_REDIRECT`, asks the members that busy seeds have suggested. Otherwise the backoff after
        a failed attempt is over, and a new attempt starts unless the node has joined meanwhile.
        """
        if number == _REDIRECT:
            self._waiting += self._redirected
            self._redirected = []
            self._ask_next_addresses()
        else:
            self._is_backing_off = False
            if not self.joined:
                self._core.emit(ResolveSeeds())

    # Joined

    def _complete_join(self, now: float) -> None:
        """Marks this node as joined once it has a seed's whole member table, and announces the node by gossip."""
        if self.joined:
            return
        core = self._core
        self.mark_joined()
        self._broadcaster.queue_row(core.me.node_id, now, first=True)
        self._broadcaster.gossip_now(now)
        # Nodes that join at the same time can miss each other, so exchange tables once more, with a random member.
        core.set_timer(Purpose.EXTRA, core.settings.extra_sync_after * (0.8 + 0.4 * core.rng.random()))

    def mark_joined(self) -> None:
        """Records that this node has joined the cluster, which ends the retries."""
        self.joined = True
        self._failed_attempts = 0
        self._core.is_joining = False


def _has_next_page(reply: SyncReply, request: _SeedRequest) -> bool:
    """Returns True if the seed has more of its member table to send. Its last reply has the cursor 0."""
    return reply.items.cursor > request.cursor
