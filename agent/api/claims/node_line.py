"""`NodeLine`: what a wait group knows of the line of one node, and when it renews its ticket there. Pure."""

from __future__ import annotations

import math
from typing import NamedTuple

import attrs

from ....placement.claiming import CandidateNode
from ....placement.groups.parts import Part
from ...node.claims.line import TURN_SECONDS
from ...node.claims.tickets import (
    LONGEST_TICKET_SECONDS,
    MAX_TURNS,
    TICKET_SECONDS,
    Standing,
    UserShare,
    WaitGroupSummary,
)
from .reservation import Outlook

# A ticket lasts this many times the pause between its renewals, so that two may fail.
LEASE_FACTOR = 3.2
RENEW_SECONDS = TICKET_SECONDS / LEASE_FACTOR
# Limits of an agent's renewals in a second: of the regular ones, and of those that bring news.
_RENEWALS = 20
_NEWS = 100
# A node gets a pause after this many refusals in a row of what it has offered, for example because its disk is full.
_REFUSALS = 3


class Pace(NamedTuple):
    """Seconds between two renewals of a ticket: without `news`, and with them."""

    renew: float = RENEW_SECONDS
    news: float = 0.0

    @classmethod
    def of(cls, tickets: int) -> Pace:
        """Returns the pace of an agent with this many tickets in all."""
        return cls(min(max(RENEW_SECONDS, tickets / _RENEWALS), LONGEST_TICKET_SECONDS / LEASE_FACTOR), tickets / _NEWS)


class Wanted(NamedTuple):
    """The fields of a `WaitGroupSummary` whose change is news for a node. The others wait for the next renewal."""

    tasks: int
    reserves: int
    limit: float
    share: UserShare


@attrs.define(eq=False)
class NodeLine:
    """`told`: the summary in the ticket on this node; None without a ticket. `serial`: that ticket's number."""

    candidate: CandidateNode
    serial: int
    told: WaitGroupSummary | None = None
    sent_at: float = -math.inf
    renew_at: float = -math.inf
    standing: Standing = attrs.field(factory=Standing)
    outlook: Outlook | None = None
    heard_at: float = -math.inf
    is_asked: bool = False
    """True while a renewal or a claim is on its way."""
    is_signalled: bool = False
    """True if a signal has come since then. It may be newer than the answer."""
    signalled_at: float = -math.inf
    """The time of the latest signal, until the node has answered a call that was sent after it."""
    refusals: int = 0
    refusal: str = ""
    paused_until: float = -math.inf

    @property
    def part(self) -> Part:
        return self.candidate.part

    @property
    def node_id(self) -> str:
        return self.candidate.part.node.node_id

    @property
    def is_old(self) -> bool:
        return self.candidate.part.node.is_before_0_3

    @property
    def latest_start(self) -> float:
        """The time by which time limits make room. A node of release 0.3 tells only whether its forecast is certain."""
        start = None if self.outlook is None else self.outlook.start_of(self.outlook.reserves or 1)
        foreseen = start.at if start is not None and start.is_certain else math.inf
        return min(foreseen, self.heard_at + self.standing.latest)

    def room(self, now: float) -> int:
        """Returns the copies for which the node may be asked now."""
        return 0 if self.is_asked or now < self.paused_until else self.standing.room

    def set_room(self, room: int) -> None:
        self.standing = self.standing._replace(room=room)

    def within(self, now: float) -> float:
        """Returns the longest time limit for which the room is offered."""
        return self.standing.within - (now - self.heard_at) if self.standing.within < math.inf else math.inf

    def refuse(self, reason: str, now: float) -> None:
        self.refusals, self.refusal = self.refusals + 1, reason
        if not self.refusals % _REFUSALS:
            self.paused_until = now + RENEW_SECONDS

    def due(self, wanted: Wanted, pace: Pace, now: float) -> float:
        """Returns the time for the next renewal."""
        told = self.told
        if told is None or told.reserves != wanted.reserves or bool(told.tasks) != bool(wanted.tasks):
            return now
        due = min(self.renew_at, math.inf if wanted.tasks else self.paused_until)
        if self.standing.room and told.size == 1:  # a turn that no waiter takes holds others up
            is_spare = wanted.tasks < min(told.tasks, self.standing.room) or wanted.limit != told.limit
            due = now if is_spare else min(due, self.sent_at + TURN_SECONDS / LEASE_FACTOR)
        has_news = min(wanted.tasks, MAX_TURNS) > told.tasks or (wanted.limit, wanted.share) != (told.limit, told.share)
        return min(due, self.sent_at + pace.news) if has_news and not self.is_old else due
