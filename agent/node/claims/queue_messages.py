"""The wait queue's two messages: the `WaitGroupSummary` that a requester sends, and the node's reply, `TicketStatus`.

All times except `WaitGroupSummary.stamp` are durations, so the clocks of two nodes need not agree. Each message is
encoded as a list of its fields, so that later releases can append fields.
"""

from __future__ import annotations

import enum
import math
from typing import Any, NamedTuple, cast

from ....capabilities.values.checks import Check, flag, integer, list_of, or_null, row_of, text
from ....placement.request.options import MAX_COUNT
from ....placement.resources.demand import GPUS
from ....placement.resources.usage import MAX_NAME_BYTES

# Seconds for which a ticket (a wait queue entry) stays in the queue without being renewed, unless it asks for a longer
# lease. Release 0.2 always uses this duration.
TICKET_TTL_SECONDS = 8.0
# The longest time for which a wait queue entry may ask to stay without being renewed. If the waiting agent dies,
# resources stay reserved for it at most this long.
MAX_TICKET_TTL_SECONDS = 64.0
# The maximum number of grants that are offered at once to one ticket (a wait queue entry). The limit saves CPU time,
# because every offer is recomputed with `fit` whenever the queue changes.
MAX_TURNS = 64
_TEXT_BYTES = 4096
_LARGE = 1 << 62


class UserShare(NamedTuple):
    """How much of one kind of resource (`pool`) a user holds on the other nodes, and the cluster's `total` of it."""

    pool: str = GPUS
    elsewhere: int = 0
    total: int = 1


class WaitGroupSummary(NamedTuple):
    """Describes a wait queue entry, which stands for all callers on one node that wait for the same resources.

    `claim_id` belongs to the oldest caller, which began to wait at the time `stamp`, `waited` seconds ago.

    `tasks`: how many grants the callers could use.
    `size`: how many equal claims one caller needs, on all nodes together.
    `reserves`: for how many of those claims the receiving node should reserve resources.
    `limit`: the shortest time limit of any caller.
    `others_start`: for a multi-node request, the seconds until time limits will have freed enough on its other nodes.
    `lease`: the seconds for which the entry stays in the queue without a renewal.
    """

    claim_id: str = ""
    waited: float = 0.0
    stamp: float = 0.0
    waiters: int = 1
    tasks: int = 1
    size: int = 1
    reserves: int = 0
    limit: float = math.inf
    others_start: float = 0.0
    share: UserShare = UserShare()
    lease: float = TICKET_TTL_SECONDS

    def to_plain(self) -> list[Any]:
        return [_encode_field(field) for field in self]


class ForecastStart(NamedTuple):
    """The time at which a node will have room for a number (`copies`) of equal claims.

    `is_certain` is True if the time follows from the time limits of running claims, and False if it is an estimate.
    """

    at: float
    copies: int
    is_certain: bool


class BlockerKind(enum.IntEnum):
    """Says which kind of waiter keeps a multi-node request from getting free resources on this node.

    Only waiters that may themselves be waiting for another node are reported, because only those can deadlock with the
    request.
    """

    NONE = 0
    GROUP = 1
    OLD_TICKET = 2
    """A request from release 0.2. It may span several nodes without saying so, and it never lets others go first."""


class TicketStatus(NamedTuple):
    """A node's reply to a ticket (a wait queue entry): what it can grant now, and when it expects to grant more.

    `grantable`: how many copies of the request the node would grant now, to work that takes at most `within` seconds.
    `starts`: when copies are expected to fit, in seconds from now; empty if no ending claim would help.
    `latest`: the seconds until the request fits if all claims run to their time limits and no other waiter goes first.
    `is_swap`: True if the request is blocked only by on-demand workers, which are servers that may stop while unused.
    `unused_s`: the seconds since those on-demand workers were last used.
    `may_evict`: True if stopping on-demand workers would let the request fit, now or after they have been idle longer.
    `behind`: set if the waiting request is itself for an on-demand worker. The text names the jobs that block it.
    """

    grantable: int = 0
    within: float = math.inf
    starts: tuple[ForecastStart, ...] = ()
    ahead: int = 0
    reason: str = ""
    blocker: BlockerKind = BlockerKind.NONE
    latest: float = math.inf
    is_swap: bool = False
    unused_s: float = 0.0
    may_evict: bool = False
    behind: str = ""

    def to_plain(self) -> list[Any]:
        return [_encode_field(field) for field in self]


def _encode_field(value: Any) -> Any:
    """Converts a value for sending. A float is in seconds and becomes whole microseconds, or None if it is infinite."""
    if isinstance(value, float):
        return None if value == math.inf else round(1e6 * value)
    if isinstance(value, tuple):
        return [_encode_field(item) for item in cast("tuple[Any, ...]", value)]
    return int(value) if isinstance(value, BlockerKind) else value


def _converting_check(kind: Any, check: Check) -> Check:
    return Check(lambda value, path: kind(check(value, path)), check.schema)


def _named_tuple_check(kind: Any, required: int | None = None, **fields: Check) -> Check:
    """Returns a check that decodes a list into the named tuple `kind`. `fields` must be in the order of the tuple."""

    def make(values: dict[str, Any]) -> Any:
        return kind(*values.values())

    return _converting_check(make, row_of(fields, required))


def _microseconds_to_seconds(microseconds: int | None) -> float:
    return math.inf if microseconds is None else microseconds / 1e6


_COUNT = integer(0, _LARGE)
_COPIES = integer(0, MAX_COUNT)
_SECONDS = _converting_check(_microseconds_to_seconds, _COUNT)
_LIMIT = _converting_check(_microseconds_to_seconds, or_null(_COUNT))

summary_from_plain: Check = _named_tuple_check(
    WaitGroupSummary,
    claim_id=text(128, empty=True).where(str.isprintable, "printable text"),
    waited=_SECONDS,
    stamp=_converting_check(_microseconds_to_seconds, integer(-_LARGE, _LARGE)),
    waiters=integer(0, 1 << 24),
    tasks=_COUNT,
    size=integer(1, MAX_COUNT),
    reserves=_COPIES,
    limit=_LIMIT,
    others_start=_SECONDS,
    share=_named_tuple_check(UserShare, pool=text(MAX_NAME_BYTES), elsewhere=_COUNT, total=integer(1, _LARGE)),
    lease=_converting_check(_microseconds_to_seconds, integer(0, int(1e6 * MAX_TICKET_TTL_SECONDS))),
)
ticket_status_from_plain: Check = _named_tuple_check(
    TicketStatus,
    # Only the first six fields are required, because release 0.3 sends no more.
    6,
    room=_COPIES,  # error messages use this name for the field `TicketStatus.grantable`
    within=_LIMIT,
    starts=_converting_check(
        tuple,
        list_of(_named_tuple_check(ForecastStart, at=_SECONDS, copies=_COPIES, is_certain=flag), max_items=MAX_COUNT),
    ),
    ahead=_COUNT,
    reason=text(_TEXT_BYTES, empty=True),
    blocker=_converting_check(BlockerKind, integer(0, max(BlockerKind))),
    latest=_LIMIT,
    is_swap=flag,
    unused_s=_LIMIT,
    may_evict=flag,
    behind=text(_TEXT_BYTES, empty=True),
)
