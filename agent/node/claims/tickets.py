"""The two messages of the line: the `WaitGroupSummary`, which a ticket carries, and a node's answer, the `Standing`.

No two clocks need to agree: all times but `stamp` are durations. Later releases may extend their plain lists.
"""

from __future__ import annotations

import enum
import math
from typing import Any, NamedTuple, cast

from ....capabilities.values.checks import Check, flag, integer, list_of, maybe, row_of, text
from ....placement.request.options import MAX_COUNT
from ....placement.resources.demand import GPUS
from ....placement.resources.usage import NAME_BYTES

# Seconds that a ticket lasts without a renewal, unless it asks for more. Release 0.2 knows no other duration.
TICKET_SECONDS = 8.0
# Limit of that duration in seconds. A wait group whose agent has died holds its reservation at most this long.
LONGEST_TICKET_SECONDS = 64.0
# Limit of the turns that one ticket has at a time. Each costs a `fit` whenever the line changes.
MAX_TURNS = 64
_TEXT_BYTES = 4096
_LARGE = 1 << 62


class UserShare(NamedTuple):
    """The amount of a `pool` that a user holds on all other nodes, and the `total` of that pool in the cluster."""

    pool: str = GPUS
    elsewhere: int = 0
    total: int = 1


class WaitGroupSummary(NamedTuple):
    """A wait group as one node should know it. Its oldest waiter has the `claim_id`, and has `waited` since `stamp`.

    `tasks`: the turns that the wait group could use. `size`: the copies that one waiter needs on all nodes together.
    `reserves`: the copies of its backfill reservation on this node. `limit`: the shortest time limit of a waiter.
    `others_start`: the seconds until a group's other nodes have room by time limits. `lease`: the ticket's time.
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
    lease: float = TICKET_SECONDS

    def to_plain(self) -> list[Any]:
        return [_plain(field) for field in self]


class Start(NamedTuple):
    """The time at which a node has room for `copies`. It `is_certain` if time limits say so, and else a guess."""

    at: float
    copies: int
    is_certain: bool


class Blocker(enum.IntEnum):
    """What stands between a group and free room on a node, if it may itself be waiting for another node."""

    NONE = 0
    GROUP = 1
    OLD_TICKET = 2
    """A waiter of release 0.2, which does not say whether it is a group, and never gives way."""


class Standing(NamedTuple):
    """A node's answer to a ticket. `starts`, in seconds from now, is empty if the end of claims would not help.

    `room`: the copies that the node would grant now, to work whose time limit is at most `within` seconds.
    `latest`: the seconds after which time limits alone have made room for the ticket, if nobody else took it.
    `is_swap`: only on-demand workers are in its way. `unused_s`: the seconds since those had a request.
    `may_evict`: evictions would make room, now or once the workers have been unused for long enough.
    `behind`: for an on-demand worker, the jobs that must end before it fits, in words.
    """

    room: int = 0
    within: float = math.inf
    starts: tuple[Start, ...] = ()
    ahead: int = 0
    reason: str = ""
    blocker: Blocker = Blocker.NONE
    latest: float = math.inf
    is_swap: bool = False
    unused_s: float = 0.0
    may_evict: bool = False
    behind: str = ""

    def to_plain(self) -> list[Any]:
        return [_plain(field) for field in self]


def _plain(value: Any) -> Any:
    """Writes seconds as whole microseconds, and infinity as null."""
    if isinstance(value, float):
        return None if value == math.inf else round(1e6 * value)
    if isinstance(value, tuple):
        return [_plain(item) for item in cast("tuple[Any, ...]", value)]
    return int(value) if isinstance(value, Blocker) else value


def _as(kind: Any, check: Check) -> Check:
    return Check(lambda value, path: kind(check(value, path)), check.schema)


def _row(kind: Any, required: int | None = None, **fields: Check) -> Check:
    def make(values: dict[str, Any]) -> Any:
        return kind(**values)

    return _as(make, row_of(fields, required))


def _seconds(microseconds: int | None) -> float:
    return math.inf if microseconds is None else microseconds / 1e6


_COUNT = integer(0, _LARGE)
_COPIES = integer(0, MAX_COUNT)
_SECONDS = _as(_seconds, _COUNT)
_LIMIT = _as(_seconds, maybe(_COUNT))

summary_from_plain: Check = _row(
    WaitGroupSummary,
    claim_id=text(128, empty=True).where(str.isprintable, "printable text"),
    waited=_SECONDS,
    stamp=_as(_seconds, integer(-_LARGE, _LARGE)),
    waiters=integer(0, 1 << 24),
    tasks=_COUNT,
    size=integer(1, MAX_COUNT),
    reserves=_COPIES,
    limit=_LIMIT,
    others_start=_SECONDS,
    share=_row(UserShare, pool=text(NAME_BYTES), elsewhere=_COUNT, total=integer(1, _LARGE)),
    lease=_as(_seconds, integer(0, int(1e6 * LONGEST_TICKET_SECONDS))),
)
standing_from_plain: Check = _row(
    Standing,
    6,  # release 0.3 sends no more
    room=_COPIES,
    within=_LIMIT,
    starts=_as(tuple, list_of(_row(Start, at=_SECONDS, copies=_COPIES, is_certain=flag), max_items=MAX_COUNT)),
    ahead=_COUNT,
    reason=text(_TEXT_BYTES, empty=True),
    blocker=_as(Blocker, integer(0, max(Blocker))),
    latest=_LIMIT,
    is_swap=flag,
    unused_s=_LIMIT,
    may_evict=flag,
    behind=text(_TEXT_BYTES, empty=True),
)
