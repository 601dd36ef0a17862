"""Remembers recent failures, so that placement can avoid a node on which the same kind of work has failed.

Each failure record has a scope, which says what it applies to: a node, a class of work, a tool, or several of these. If
several active records apply, the most specific one counts. Ties are broken by severity, count and scope, so the same
call always gives the same answer.

Times are seconds on the clock that `ClusterState.epoch` defines. All values are immutable. The agent's `node/history`
records failures; the filter and the score read them through a `Situation`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property

import attrs

from ..request.normalising import strip_and_lowercase

_DAY = 24 * 3600.0
_MAX_BACKOFF = 7 * _DAY

# How many seconds two nodes may disagree about the time of the same failure. Each node converts the time from the clock
# of the node that recorded it, with an estimated offset. Those estimates can be this far apart even after a minute.
CLOCK_TOLERANCE_SECONDS = 10.0

# Maximum number of failure records (one per scope), to bound memory use. The record that expires first is dropped.
MAX_FAILURES = 1024


class FailureClass(enum.StrEnum):
    """Kinds of failure. The first four bar a node from the work that failed; the others only lower its score."""

    EXEC_CRASH = "exec-crash"
    THERMAL = "thermal-failure"
    BATTERY = "battery-failure"
    BACKEND_MISFIT = "backend-misfit"
    TOOL_MISSING = "tool-missing"
    RESOURCE_EXHAUSTION = "resource-exhaustion"
    NETWORK = "network-failure"
    TIMEOUT = "timeout"
    OPERATOR_ABORT = "operator-abort"
    UNKNOWN = "unknown"


BLOCKING_FAILURES = frozenset(
    (FailureClass.EXEC_CRASH, FailureClass.THERMAL, FailureClass.BATTERY, FailureClass.BACKEND_MISFIT)
)
_SEVERE = 100
_MODERATE = 50
_MILD = 10


def failure_severity(failure_class: str) -> int:
    if failure_class in BLOCKING_FAILURES:
        return _SEVERE
    return _MODERATE if failure_class in (FailureClass.TIMEOUT, FailureClass.NETWORK) else _MILD


def backoff_seconds(count: int) -> float:
    """Returns the seconds for which a failure record stays active after `count` failures: 1, 2, 4, then 7 days."""
    # Cap the exponent at 3 to avoid computing huge powers. 2**3 days is already more than the maximum of 7 days.
    return min(_MAX_BACKOFF, _DAY * 2.0 ** min(max(count - 1, 0), 3))


@attrs.frozen(kw_only=True)
class FailureScope:
    """The node and the kind of work that a failure applies to. An empty field matches anything."""

    node: str = ""
    workload_class: str = ""
    tool: str = ""
    backend: str = ""
    surface: str = ""

    @property
    def fields(self) -> tuple[str, str, str, str, str]:
        return self.node, self.workload_class, self.tool, self.backend, self.surface

    @property
    def narrowness(self) -> int:
        return sum(1 for field in self.fields if field)

    def normalised(self) -> FailureScope:
        node, workload_class, tool, backend, surface = map(strip_and_lowercase, self.fields)
        return FailureScope(node=node, workload_class=workload_class, tool=tool, backend=backend, surface=surface)

    def may_be_about(self, workload_class: str) -> bool:
        """Returns True if this failure applies to every task of `workload_class`, which must be in lower case.

        It does not if it was recorded only for one tool, backend or `surface`.
        """
        if self.tool or self.backend or self.surface:
            return False
        return not self.workload_class or self.workload_class.lower() == workload_class

    def matches(self, target: FailureScope) -> bool:
        """Returns True if every non-empty field equals the target's, ignoring case."""
        pairs = zip(self.fields, target.fields, strict=True)
        return all(not mine or mine.lower() == other.lower() for mine, other in pairs)


@attrs.frozen(kw_only=True)
class FailureRecord:
    """Sums up the failures in one `FailureScope`: the most severe kind, their number, and an expiry time."""

    scope: FailureScope
    failure_class: str = attrs.field(converter=str)
    count: int = 1
    expires_at: float = 0.0
    overridden: bool = False
    recorded_by: str = ""
    """Id of the node where the failure was last recorded or overridden."""
    uid: int | None = None
    """The user on the node `recorded_by` who recorded or overrode the failure; None when unknown."""

    @property
    def is_blocking(self) -> bool:
        return self.failure_class in BLOCKING_FAILURES

    def is_active(self, now: float) -> bool:
        return not self.overridden and self.expires_at > now

    def age(self, now: float) -> float:
        """Returns the seconds since the last failure, computed from the expiry time and the number of failures."""
        return max(0.0, now - (self.expires_at - self._lifetime))

    def bounded(self, now: float) -> FailureRecord:
        """Returns the record with its expiry capped, so that it lasts no longer than if it were recorded at `now`."""
        latest = now + self._lifetime
        return self if self.expires_at <= latest else attrs.evolve(self, expires_at=latest)

    @property
    def _lifetime(self) -> float:
        return backoff_seconds(self.count) + (CLOCK_TOLERANCE_SECONDS if self.overridden else 0.0)

    def lifted(self, uid: int | None = None) -> FailureRecord:
        """Returns a copy of this failure record that no longer affects placement, because the user `uid` cancelled it.

        The copy expires slightly later than the original. When nodes merge their records, the later expiry wins, so the
        cancellation prevails even if their clocks differ a little.
        """
        expires = self.expires_at + CLOCK_TOLERANCE_SECONDS
        return attrs.evolve(self, overridden=True, expires_at=expires, recorded_by="", uid=uid)

    def order(self) -> tuple[int, int, int, tuple[str, ...]]:
        """Returns a sort key for failures: most specific first, then most severe, then most frequent."""
        return -self.scope.narrowness, -failure_severity(self.failure_class), -self.count, self.scope.fields


class Failures:
    """An immutable collection of failure records. It is falsy when empty."""

    def __init__(self, records: Iterable[FailureRecord] = ()) -> None:
        self._records = tuple(records)
        if len(self._records) > MAX_FAILURES:
            self._records = tuple(sorted(self._records, key=lambda record: record.expires_at)[-MAX_FAILURES:])

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[FailureRecord]:
        return iter(self._records)

    def get(self, scope: FailureScope) -> FailureRecord | None:
        """Returns the failure record for exactly this node and kind of work, or None. Broader records do not match."""
        return self._by_scope.get(scope.normalised())

    def recorded(self, scope: FailureScope, failure_class: str, now: float, uid: int | None = None) -> Failures:
        """Returns a copy with one more failure recorded for `scope` (a node and a kind of work).

        Repeated failures share one record. It keeps the most severe kind of failure, and stays active longer with each
        repeat.
        """
        earlier = self.get(scope)
        count = 1
        worst_class = failure_class
        if earlier is not None:
            count = earlier.count + 1
            if failure_severity(failure_class) < failure_severity(earlier.failure_class):
                worst_class = earlier.failure_class
        record = FailureRecord(
            scope=scope.normalised(),
            failure_class=worst_class,
            count=count,
            expires_at=now + backoff_seconds(count),
            uid=uid,
        )
        return Failures((*self._records_except(scope), record))

    def succeeded(self, scope: FailureScope) -> Failures:
        """Returns a copy that forgets the failures of `scope` (a node and a kind of work), after a success."""
        return Failures(self._records_except(scope))

    def overridden(self, scope: FailureScope, now: float) -> Failures:
        """Returns a copy in which the failure record for `scope` is cancelled, so that it no longer affects placement.

        The cancelled record stays in the collection until `pruned` removes it.
        """
        earlier = self.get(scope)
        if earlier is None:
            return self
        return Failures((*self._records_except(scope), attrs.evolve(earlier, overridden=True, expires_at=now)))

    def pruned(self, now: float) -> Failures:
        """Returns a copy without the expired records.

        A record that a user has cancelled is kept until it expires. Otherwise other nodes' copies of the failure would
        apply again.
        """
        return Failures(record for record in self._records if record.expires_at > now)

    def narrowest(self, target: FailureScope, now: float) -> FailureRecord | None:
        """Returns the most specific active failure record for `target`, even if a broader one is more severe.

        Placement uses the faster method `deciding`. This method serves the test vectors (`tests/vectors`), which also
        look up failures by tool.
        """
        active = (record for record in self._records if record.is_active(now) and record.scope.matches(target))
        return min(active, key=FailureRecord.order, default=None)

    def deciding(self, workload_class: str, now: float) -> DecidingFailures:
        """Returns an object that tells, for each node, which recent failure counts against work of this class."""
        return DecidingFailures(self._records, workload_class, now)

    def merged(self, other: Iterable[FailureRecord]) -> Failures:
        """Returns a copy with the records of `other` added. Adding the same records again changes nothing.

        Of two records for the same node and kind of work, the one that expires later is kept.
        """
        by_scope = dict(self._by_scope)
        for record in other:
            key = record.scope.normalised()
            earlier = by_scope.get(key)
            if earlier is None or _merge_priority_key(record) > _merge_priority_key(earlier):
                by_scope[key] = record
        return Failures(by_scope.values())

    @cached_property
    def _by_scope(self) -> Mapping[FailureScope, FailureRecord]:
        by_scope: dict[FailureScope, FailureRecord] = {}
        for record in self._records:
            by_scope.setdefault(record.scope.normalised(), record)
        return by_scope

    def _records_except(self, scope: FailureScope) -> tuple[FailureRecord, ...]:
        key = scope.normalised()
        return tuple(record for record in self._records if record.scope.normalised() != key)


def _merge_priority_key(record: FailureRecord) -> tuple[float, bool, int, int, str]:
    """Returns the key that decides between two records of the same scope in a merge. The higher key wins."""
    return (
        record.expires_at,
        record.overridden,
        record.count,
        failure_severity(record.failure_class),
        record.failure_class,
    )


class DecidingFailures:
    """Finds, for each node, the one recent failure that counts when work of a given class is placed.

    If several failure records apply to a node, the most specific one counts.
    """

    __slots__ = ("anywhere", "by_node")

    def __init__(self, records: Iterable[FailureRecord], workload_class: str, now: float) -> None:
        self.by_node: dict[str, FailureRecord] = {}
        """The most relevant failure record of each node, by the node's id (or name) in lower case."""
        wanted = workload_class.lower()
        matching = (record for record in records if record.scope.may_be_about(wanted) and record.is_active(now))
        for record in sorted(matching, key=FailureRecord.order):
            self.by_node.setdefault(record.scope.node.lower(), record)
        self.anywhere: FailureRecord | None = self.by_node.pop("", None)
        """The most relevant failure record that applies to all nodes, or None."""

    def __bool__(self) -> bool:
        return bool(self.by_node) or self.anywhere is not None

    def record_for_node(self, node: str) -> FailureRecord | None:
        named = self.by_node.get(node.lower())
        if named is None or self.anywhere is None:
            return named or self.anywhere
        return min(named, self.anywhere, key=FailureRecord.order)
