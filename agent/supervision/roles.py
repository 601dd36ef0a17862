"""`Role`: decides if a supervisor acts or stands by, and which revision and count are in force.

There is no election. The highest revision acts, and among equals the oldest, so that a further one changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..client.acting import BELOW_ALL, acting_supervisor, given_up_revisions, reported_given_up, seniority
from ..client.worker_labels import COUNT, GIVEN_UP, RESTART, REVISION, TRIAL, number_label
from . import events
from .values import STANDBY_SECONDS, Revision, Service, WorkersView

if TYPE_CHECKING:
    from ..client.values import Label

# Limit of the given-up revisions that a supervisor passes on. They must fit one label.
_MOST_GIVEN_UP = 3


def revision_after(service: Service, view: WorkersView, *, restart: bool, stored: Revision | None = None) -> Revision:
    """Returns the revision that makes this service the current one. `stored`: that of an installed line."""
    given_up = reported_given_up(view.supervisors)
    known = [*map(Revision.of, (*view.supervisors, *view.workers)), stored or Revision(0, "")]
    top = max(each.rank for each in known)
    for supervisor in () if restart or top in given_up else view.supervisors:
        revision = Revision.of(supervisor)
        if revision.rank == top == (revision.number, service.digest) and supervisor.labels.get(COUNT) == service.count:
            return revision  # the same line on a further machine
    number = max([top, *given_up])[0] + 1
    serves = any(each.state == "ready" and Revision.of(each).digest == service.digest for each in view.workers)
    is_tried = any(each.is_trial and each.digest == service.digest for each in known)
    return Revision(number, service.digest, number if restart else 0, is_trial=restart or is_tried or not serves)


class Role:
    """The place of the supervisor `me` among those of its name. Without a `revision`, its line asks for no update."""

    def __init__(self, me: str, service: Service, revision: Revision | None, book: events.OrderBook) -> None:
        self._me, self._service, self._book = me, service, book
        self.revision: Revision = revision or Revision(0, service.digest)
        self.count: int = service.count
        """The count in force. With two counts, each supervisor would undo the other's work."""
        self.is_first: bool = True
        self.is_outdated: bool = False
        self._given_up: set[tuple[int, str]] = set()
        self._latest = BELOW_ALL, 0
        """The rank and count of the highest proven revision so far. They hold when its supervisor is gone."""
        self._undone_since: float | None = None
        self._has_stepped_in = False

    @property
    def labels(self) -> dict[str, Label]:
        revision = self.revision
        given_up = " ".join(f"{number}:{digest}" for number, digest in sorted(self._given_up)[-_MOST_GIVEN_UP:])
        rare = {RESTART: revision.restart, TRIAL: revision.is_trial, GIVEN_UP: given_up}
        always = {COUNT: self.count if self.is_first else self._service.count, REVISION: revision.number}
        return {**always, **revision.worker_labels, **{key: value for key, value in rare.items() if value}}

    @property
    def is_given_up(self) -> bool:
        return self.revision.is_trial and self.revision.rank in self._given_up

    def give_up(self) -> None:
        self._given_up.add(self.revision.rank)

    def prove(self) -> None:
        self.revision = self.revision._replace(is_trial=False)
        self._book.add(events.RevisionProven(self.revision.number))

    def rank(self, revision: Revision) -> tuple[int, str]:
        return BELOW_ALL if revision.rank in self._given_up else revision.rank

    def is_newer(self, revision: Revision) -> bool:
        return self.rank(revision) > self.revision.rank

    def is_like_own(self, revision: Revision) -> bool:
        return revision.digest == self.revision.digest and revision.number >= self.revision.restart

    def replaces(self, revision: Revision) -> bool:
        """Returns True if a worker of this revision is outdated."""
        if self.is_outdated or self.is_like_own(revision):
            return False
        return self.revision.number > 0 or revision.rank in self._given_up

    def choose(self, view: WorkersView) -> None:
        supervisors = sorted(view.supervisors, key=seniority)
        proven = [each for each in supervisors if not Revision.of(each).is_trial]
        self._given_up = given_up_revisions(supervisors, self._given_up)
        for each in proven:
            if Revision.of(each).rank > self._latest[0]:
                self._latest = Revision.of(each).rank, number_label(each.labels, COUNT, self._service.count)
        if self.is_given_up:
            return
        known = [Revision.of(each) for each in (*supervisors, *view.workers)]
        top = max(known, key=self.rank, default=self.revision)
        if not self.revision.number and self.is_newer(top) and top.digest == self.revision.digest and not top.is_trial:
            self.revision = top  # the current line, typed without --update
        highest = max(self.rank(top), self._latest[0])
        self.is_outdated = highest > self.revision.rank

        first = acting_supervisor(supervisors, self._given_up)
        was_first, own_count = self.is_first, self._service.count
        if first is None or first.instance == self._me:
            self.is_first, self._undone_since, self._has_stepped_in = True, None, False
            self.count = self._latest[1] if self._latest[0] > self.revision.rank else own_count
            node, event = None, events.Acts(self.count) if was_first else events.TakesOver(self.count)
        else:
            self.is_first, self.count, node = False, number_label(first.labels, COUNT, own_count), first.node
            event = (
                events.StandsBy(node) if self.count == own_count else events.CountDiffers(node, self.count, own_count)
            )
        # An equal line gets a higher number if it is installed while this supervisor is away, or after a third line.
        is_equal = (highest[1], self.count) == (self.revision.digest, own_count)
        if self.is_outdated and is_equal and self.is_first and highest == self._latest[0]:
            # Not as a standby, because the older supervisor would then take over in the middle of an update.
            self.revision, self.is_outdated = self.revision._replace(number=highest[0]), False
        if self.is_outdated and (self.is_first or not is_equal):
            self._book.once("role", events.Outranked(highest[0], node))
            return
        self._book.once("role", event, state=(node, self.count))
        others = {each.digest for each in known if not each.number} - {"", self.revision.digest}
        if others and not self.revision.number:
            self._book.once("digest", events.OtherDigest())

    def acts(self, now: float, *, is_short: bool, has_surplus: bool, is_in_order: bool) -> bool:
        """Returns True if this supervisor acts. A standby does when work stays undone, and until all is in order."""
        if self.is_first:
            return True
        if self.is_outdated or self.revision.is_trial or is_in_order:
            self._undone_since, self._has_stepped_in = None, False
        elif not (is_short or has_surplus):
            self._undone_since = None
        elif self._undone_since is None:
            self._undone_since = now
        elif now >= self._undone_since + STANDBY_SECONDS and not self._has_stepped_in:
            self._has_stepped_in = True
            self._book.add(events.StepsIn(is_short))
        return self._has_stepped_in

    def rest(self) -> None:
        """Notes that the view cannot be trusted, so that this time does not count against the acting supervisor."""
        self._undone_since = None
