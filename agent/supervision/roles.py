"""`Role`: decides if a supervisor acts or stands by, and which revision and count are in force.

There is no election. The highest revision acts, and among equals the oldest, so that a further one changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...capabilities.record.features import lacks
from ...capabilities.values.phrases import counted, exact_time
from ..client.acting import (
    BELOW_ALL,
    acting_supervisor,
    given_up_revisions,
    old_standbys,
    old_standbys_text,
    reported_given_up,
    seniority,
)
from ..client.on_demand import count_of
from ..client.worker_labels import (
    AWAITS_FAST_GPU,
    COUNT,
    GIVEN_UP,
    LEAVES_SMALL_GPUS,
    MOVES,
    RESTART,
    REVISION,
    STOP_FIRST,
    TRIAL,
    UNCHECKED,
    VERSION,
    text_label,
)
from .events import OrderBook, RevisionProven, SupervisorEvent, warning
from .values import STANDBY_SECONDS, START_SECONDS, Revision, Service, WorkersView

if TYPE_CHECKING:
    from ..client.values import Label, Worker

# Limit of the given-up revisions that a supervisor passes on. They must fit one label.
_MOST_GIVEN_UP = 3


def revision_after(service: Service, view: WorkersView, *, restart: bool, stored: Revision | None = None) -> Revision:
    """Returns the revision that makes this service the current one. `stored`: that of an installed command."""
    given_up = reported_given_up(view.supervisors)
    known = [*map(Revision.of, (*view.supervisors, *view.workers)), stored or Revision(0, "")]
    top = max(each.rank for each in known)
    for supervisor in () if restart or top in given_up else view.supervisors:
        revision = Revision.of(supervisor)
        if revision.rank == top == (revision.number, service.digest) and count_of(supervisor) == service.count:
            return revision  # the same command on a further machine
    number = max([top, *given_up])[0] + 1
    healthy = (each for each in view.workers if each.state == "ready" and UNCHECKED not in each.labels)
    serves = any(Revision.of(each).digest == service.digest for each in healthy)
    is_proven = serves and not any(each.is_trial and each.digest == service.digest for each in known)
    return Revision(number, service.digest, number if restart else 0, is_trial=restart or not is_proven)


def _knows(supervisor: Worker, feature: str) -> bool:
    release = text_label(supervisor.labels, VERSION)
    return bool(release) and not lacks(release, feature)


def _stands_by(acting_node: str) -> str:
    return f"stands by: the supervisor on {acting_node} is active"


class Role:
    """The place of the supervisor `me` among those of its name. Without a `revision`, it asks for no update."""

    def __init__(self, me: str, service: Service, revision: Revision | None, book: OrderBook) -> None:
        self._me, self._service, self._book = me, service, book
        self.revision: Revision = revision or Revision(0, service.digest)
        self._own_count = service.count
        self.count: int = service.count
        """The count in force. With two counts, each supervisor would undo the other's work."""
        self.is_first: bool = True
        """It is the acting supervisor, and no standby."""
        self.is_outdated: bool = False
        """A higher revision exists, so this supervisor replaces no worker."""
        self.older_release_on: str = ""
        """The node of a supervisor that knows no moves, and would end a move's new worker as a surplus."""
        self.all_leave_small_gpus: bool = False
        """All supervisors end a worker on a small GPU for one on a fast GPU. That is not worth downtime."""
        self.all_know_successors: bool = False
        """All supervisors stop a replaced actor first. With two orders, both it and its successor could be stopped."""
        self.all_know_patience: bool = False
        """All supervisors rank a busy actor like one that serves, when they choose a surplus."""
        self.stops_first: bool = service.stop_first
        """A standby also takes this from the acting supervisor, and keeps it after a takeover."""
        self._given_up: set[tuple[int, str]] = set()
        self._latest_rank, self._latest_count = BELOW_ALL, 0
        """Those of the highest proven revision so far. They hold when its supervisor is gone."""
        self._undone_since: float | None = None
        self._standby_seconds = STANDBY_SECONDS
        self._has_stepped_in = self._was_current = False
        self._old_standbys: Sequence[str] = ()

    @property
    def labels(self) -> dict[str, Label]:
        revision = self.revision
        given_up = " ".join(f"{number}:{digest}" for number, digest in sorted(self._given_up)[-_MOST_GIVEN_UP:])
        rare = {RESTART: revision.restart, TRIAL: revision.is_trial, GIVEN_UP: given_up}
        rare |= {STOP_FIRST: self._service.stop_first, LEAVES_SMALL_GPUS: self._leaves_small_gpus}
        always = {COUNT: self.count if self.is_first else self._own_count, REVISION: revision.number, MOVES: True}
        return {**always, **revision.worker_labels, **{key: value for key, value in rare.items() if value}}

    @property
    def _leaves_small_gpus(self) -> bool:
        return self._service.leaves_small_gpus and not self.stops_first

    @property
    def is_given_up(self) -> bool:
        return self.revision.is_trial and self.revision.rank in self._given_up

    def give_up(self) -> None:
        self._given_up.add(self.revision.rank)

    def prove(self) -> None:
        self.revision = self.revision._replace(is_trial=False)
        self._book.add(RevisionProven(f"revision {self.revision.number} is healthy"))
        self._warn_of_old_standbys()  # at once, because `--install` may end its display now

    def _warn_of_old_standbys(self) -> None:
        if not self._old_standbys:
            self._book.forget("standbys")
        elif not self.revision.is_trial:
            advice = "install the newer command there too"
            self._book.once("standbys", warning(f"{old_standbys_text(self._old_standbys)}; {advice}"))

    def _warn_of_early_starters(self, supervisors: Sequence[Worker]) -> None:
        acting = acting_supervisor(supervisors, self._given_up)
        for each in supervisors:
            if STOP_FIRST in each.labels:
                continue
            risk = "may start a successor before the old worker has stopped"
            if not _knows(each, "stop_first"):
                text = f"the supervisor on {each.node} has an older release, and {risk}; upgrade and restart it"
            elif each is acting:
                text = f"the active supervisor on {each.node} {risk}; give it --stop-first too"
            else:
                continue
            self._book.once(f"stop first {each.instance}", warning(text))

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
        self._remember(supervisors)
        self.older_release_on = next((each.node for each in supervisors if MOVES not in each.labels), "")
        others_agree = all(LEAVES_SMALL_GPUS in each.labels for each in supervisors)
        self.all_leave_small_gpus = self._leaves_small_gpus and others_agree
        self.all_know_successors = all(_knows(each, "succession") for each in supervisors)
        self.all_know_patience = all(_knows(each, "patience") for each in supervisors)
        if self.is_given_up:
            return
        known = [Revision.of(each) for each in (*supervisors, *view.workers)]
        top = max(known, key=self.rank, default=self.revision)
        is_typed_without_update = not self.revision.number and top.digest == self.revision.digest
        if is_typed_without_update and self.is_newer(top) and not top.is_trial:
            self.revision = top
            # This supervisor ran before the update, so it acts again, and would undo a change of the count.
            if self._was_current and top.rank == self._latest_rank and not top.restart:
                self._own_count = self._latest_count
        highest = max(self.rank(top), self._latest_rank)
        was_first, acting_node = self.is_first, self._find_acting(supervisors)
        if self._service.stop_first:
            self._warn_of_early_starters(supervisors)

        # An equal command gets a higher number if it is installed while this supervisor is away, or after a third one.
        # A standby does not take that number, because it would then take over in the middle of an update.
        is_equal = (highest[1], self.count) == (self.revision.digest, self._own_count)
        if highest > self.revision.rank and is_equal and self.is_first and highest == self._latest_rank:
            self.revision = self.revision._replace(number=highest[0])
        self.is_outdated = highest > self.revision.rank
        has_updated = self.revision.number and self.is_first and not self.is_outdated
        self._old_standbys = old_standbys(supervisors, self.revision.rank) if has_updated else ()
        self._warn_of_old_standbys()
        if self.is_outdated and (self.is_first or not is_equal):
            does = "only replaces missing workers" if acting_node is None else _stands_by(acting_node)
            text = f"this command is outdated by revision {highest[0]}, so it {does}; install the newer command here"
            if not (self.revision.number or self._was_current):  # just typed, so perhaps it is the newer one
                text += ", or if this is a new command, add --update"
            self._book.once("role", warning(text))
            return
        self._was_current = True
        self._book.once("role", self._announcement(acting_node, was_first=was_first), (acting_node, self.count))
        other_commands = {each.digest for each in known if not each.number} - {"", self.revision.digest}
        if other_commands and not self.revision.number:
            text = "already has workers with another command or other options; add --update to replace them"
            self._book.once("digest", warning(text))

    def _remember(self, supervisors: Sequence[Worker]) -> None:
        self._given_up = given_up_revisions(supervisors, self._given_up)
        for each in reversed(supervisors):  # the oldest of a revision comes last, because its count applies
            revision = Revision.of(each)
            if not revision.is_trial and revision.rank >= self._latest_rank:
                self._latest_rank = revision.rank
                self._latest_count = count_of(each, self._own_count)

    def _find_acting(self, supervisors: Sequence[Worker]) -> str | None:
        """Sets `is_first` and `count`. Returns the node of the acting supervisor, if that is another one."""
        first = acting_supervisor(supervisors, self._given_up)
        if first is not None and first.instance != self._me:
            self.is_first, self.count = False, count_of(first, self._own_count)
            self.stops_first = self._service.stop_first or STOP_FIRST in first.labels
            # While a predecessor drains on a fast GPU, a standby would fill the gap on a small one.
            self._standby_seconds = START_SECONDS if AWAITS_FAST_GPU in first.labels else STANDBY_SECONDS
            return first.node
        self.is_first, self._undone_since, self._has_stepped_in = True, None, False
        self.count = self._latest_count if self._latest_rank > self.revision.rank else self._own_count
        return None

    def _announcement(self, acting_node: str | None, *, was_first: bool) -> SupervisorEvent:
        if acting_node is None:
            why = "" if was_first else ": the active supervisor is gone"
            if idle := self._service.idle_seconds:
                does = f"starts a worker at a request to a proxy, and lets it stop after {exact_time(idle)} without one"
                return SupervisorEvent(does + why)
            return SupervisorEvent(f"keeps {counted(self.count, 'worker')} running{why}")
        if self.count == self._own_count:
            return SupervisorEvent(_stands_by(acting_node))
        counts = f"its count of {self.count} applies instead of {self._own_count}; add --update to change the count"
        return warning(f"stands by: the supervisor on {acting_node} acts, and {counts}")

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
        elif now >= self._undone_since + self._standby_seconds and not self._has_stepped_in:
            self._has_stepped_in = True
            wrong = "too few" if is_short else "too many"
            self._book.tell(f"steps in: there have been {wrong} workers for {self._standby_seconds:.0f} s")
        return self._has_stepped_in

    def rest(self) -> None:
        """Notes that the view cannot be trusted, so that this time does not count against the acting supervisor."""
        self._undone_since = None
