"""Subscriptions to changes of the cluster. Each subscriber reads at its own speed, with a limited queue.

The roster publishes; the local API and embedding programs subscribe. The changes that wait for a slow subscriber are
merged: of two changes of the same node and kind, only the later one is kept. If more than `MAX_QUEUED_EVENTS` changes
wait, they are dropped; the subscriber is notified once, and reads the whole view again. So slow subscribers delay
nobody, and use limited memory.
"""

from __future__ import annotations

import secrets
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import Self

import attrs
import trio

from ...placement.nodes.node_record import NodeRecord

# Limit of changes in a queue. A reader that is further behind gets a snapshot. Entries share the records of the view,
# so a queue needs little memory.
MAX_QUEUED_EVENTS = 512

# Limit of changes kept so that a client can resume after a lost connection. A client that is further behind gets a
# snapshot. The changes need at most 5 MiB (10 KiB a record), and nothing until a client watches.
MAX_BACKLOG_EVENTS = 512

# Limit of digits read from the revision of a token. A client could otherwise send a number too long for `int`.
_DIGITS = 18

# This kind of change is sent only to subscribers that ask for it, because every node samples its vitals once a second.
VITALS = "vitals"

# Kinds of change that are never merged. The first three mark the start or end of a node's run, and a program that
# restarts lost work must see each of them. The last two name a different node or claim each time.
_NEVER_MERGED = frozenset({"joined", "replaced", "forgotten", "name-conflict", "claim-lost"})

# Kinds of change that come many times a second in a busy cluster. The subscriber of one service gets such a change only
# if it has altered that service.
_FREQUENT = frozenset({"claims", "runtimes", "load", "history", "engines"})

# Lowest load of each band, in percent of the usable CPUs: 100 is one running task for each CPU.
_BANDS = (("full", 100), ("busy", 50), ("light", 0))
# Hysteresis in percentage points: a node drops to a lower band only when its load is more than this below the edge.
# Otherwise a load near an edge would change the band at each measurement.
_MARGIN = 10


@attrs.frozen(kw_only=True)
class NodeEvent:
    """One change, with the node as it is afterwards.

    `kind`: see `client.values.change.ChangeKind`. `other`: the second node of a name-conflict. `record` is None when
    the node is no longer in the view. `at`: Unix time. `revision`: number of changes in this run, without vitals.
    `keys`: the changed labels or runtimes. `detail`: the new band of a `load`, or the id of a lost claim.
    `services`: see `changed_services`.
    """

    kind: str
    node_id: str
    record: NodeRecord | None
    other: NodeRecord | None = None
    at: float
    revision: int = 0
    keys: tuple[str, ...] = ()
    detail: str = ""
    services: frozenset[str] = frozenset()


def changed_labels(before: NodeRecord | None, after: NodeRecord) -> tuple[str, ...]:
    """Returns the sorted keys of the labels that differ; none if the labels of one record are unknown."""
    if before is None or before.capabilities is None or after.capabilities is None:
        return ()
    if before.capabilities is after.capabilities:
        return ()
    old, new = before.capabilities.labels, after.capabilities.labels
    keys = (key for key in {**old, **new} if (type(old.get(key)), old.get(key)) != (type(new.get(key)), new.get(key)))
    return tuple(sorted(keys))


def changed_runtimes(before: NodeRecord | None, after: NodeRecord) -> tuple[str, ...]:
    """Returns `name/instance` of each runtime that was published, changed or withdrawn."""
    old, new = () if before is None else before.runtimes, after.runtimes
    changed = () if old is new else set(old) ^ set(new)
    return tuple(sorted({f"{runtime.name}/{runtime.instance}" for runtime in changed}))


def changed_services(before: NodeRecord | None, after: NodeRecord) -> frozenset[str]:
    """Returns the names of which a worker, a supervisor or a proxy's note was published, changed or withdrawn."""
    old = ((),) * 4 if before is None else (before.runtimes, before.starting, before.supervisors, before.avoiding)
    pairs = zip(old, (after.runtimes, after.starting, after.supervisors, after.avoiding), strict=True)
    return frozenset(runtime.name for was, now in pairs if was != now for runtime in {*was} ^ {*now})


@attrs.frozen
class EventsLost:
    """This subscriber lost changes, and must read the whole view again."""


class Subscription:
    """One subscriber's queue of changes. It receives changes inside its `with` block. Only for trio's thread."""

    def __init__(
        self, source: Subscriptions, *, vitals: bool, limit: int = MAX_QUEUED_EVENTS, service: str | None = None
    ) -> None:
        self._source = source
        self._position = source.revision
        self.vitals = vitals
        self._limit = limit
        self._service = service
        self._queue: OrderedDict[object, NodeEvent] = OrderedDict()
        # Vitals are sent after everything else. There is one entry for each node, so the number of nodes limits them.
        self._vitals: OrderedDict[str, NodeEvent] = OrderedDict()
        self._missed = False
        self._ready = trio.Event()

    def __enter__(self) -> Self:
        self._source.add(self)
        return self

    def __exit__(self, *_exception: object) -> None:
        self._source.discard(self)

    def begin_watch(self, token: str = "", vitals: Iterable[NodeEvent] = ()) -> str:
        """Subscribes this new queue, so that its reader can resume later. Returns the kind of the watch's first event.

        `snapshot`: there is no `token`. `resumed`: the queue has the changes after `token`, followed by `vitals`. Pass
        the current vitals of all nodes, because missed vitals are not kept. `resync`: some changes after `token` are no
        longer kept.
        """
        missed = self._source.events_since(token)
        self._source.start_backlog()
        self._source.add(self)
        self._position = self._source.revision
        if missed is None:
            return "resync" if token else "snapshot"
        for event in chain(missed, vitals if self.vitals else ()):
            self.enqueue_if_wanted(event)
        return "resumed"

    def enqueue_if_wanted(self, event: NodeEvent) -> None:
        if event.kind == VITALS and not self.vitals:
            return
        if self._service is not None and event.kind in _FREQUENT and self._service not in event.services:
            return
        if not self._missed:
            self._enqueue_and_merge(event)
        self._ready.set()

    def _enqueue_and_merge(self, event: NodeEvent) -> None:
        if event.kind == VITALS:
            self._vitals[event.node_id] = event
            return
        self._vitals.pop(event.node_id, None)  # this event has a newer record than the queued vitals
        key = event.revision if event.kind in _NEVER_MERGED else (event.node_id, event.kind)
        older = self._queue.pop(key, None)
        if older is not None and older.keys:
            event = attrs.evolve(event, keys=tuple(sorted({*older.keys, *event.keys})))
        if len(self._queue) >= self._limit:
            self._queue.clear()
            self._vitals.clear()
            self._missed = True
        else:
            self._queue[key] = event

    @property
    def has_pending_events(self) -> bool:
        """True if `pop_event` would return something."""
        return self._missed or bool(self._queue) or bool(self._vitals)

    def pop_event(self) -> NodeEvent | EventsLost | None:
        """Returns the next change, `EventsLost` once after a loss, or None when there is nothing."""
        if self._missed:
            self._missed = False
            self._position = self._source.revision
            return EventsLost()
        if self._queue:
            event = self._queue.popitem(last=False)[1]
            self._position = event.revision
            return event
        if self._vitals:
            # Vitals are delivered last, so their revision may be old. They get the revision of the last change read;
            # otherwise a client that resumes from them would receive changes twice.
            return attrs.evolve(self._vitals.popitem(last=False)[1], revision=self._position)
        return None

    async def next_change(self) -> NodeEvent | EventsLost:
        while (change := self.pop_event()) is None:
            self._ready = trio.Event()
            await self._ready.wait()
        return change


class Subscriptions:
    """The subscriptions. Call `publish` after replacing the view, so that readers find the change in the view.

    After the first watch, the latest changes are kept, so that clients can resume after a lost connection. Their
    position is the token `BOOT-REVISION`. `boot` is different in each run of the agent.
    """

    def __init__(self, boot: str | None = None) -> None:
        self._boot = secrets.token_hex(4) if boot is None else boot
        self.revision: int = 0
        """The number of changes until now."""
        self._backlog: deque[NodeEvent] | None = None
        self._subscriptions: set[Subscription] = set()

    @property
    def resume_token(self) -> str:
        """The resume token for the position after the latest change."""
        return self.resume_token_for(self.revision)

    def resume_token_for(self, revision: int) -> str:
        return f"{self._boot}-{revision}"

    def count_unpublished_event(self, kind: str) -> None:
        """Counts a change without publishing it. The revision must follow the view even without subscribers."""
        if kind != VITALS:
            self.revision += 1

    @property
    def needs_events(self) -> bool:
        """True if there is a subscriber, or a client may resume later."""
        return bool(self._subscriptions) or self._backlog is not None

    def publish(self, event: NodeEvent) -> None:
        if event.kind != VITALS:
            self.revision += 1
        event = attrs.evolve(event, revision=self.revision)
        if self._backlog is not None and event.kind != VITALS:
            self._backlog.append(event)
        for subscription in self._subscriptions:
            subscription.enqueue_if_wanted(event)

    def subscribe(
        self, *, vitals: bool = False, limit: int = MAX_QUEUED_EVENTS, service: str | None = None
    ) -> Subscription:
        return Subscription(self, vitals=vitals, limit=limit, service=service)

    def start_backlog(self) -> None:
        """Keeps the latest changes from now on, so that readers can resume."""
        if self._backlog is None:
            self._backlog = deque(maxlen=MAX_BACKLOG_EVENTS)

    def node_ids_changed_since(self, token: str) -> set[str] | None:
        """Returns the ids of the nodes that changed after this token; None if some changes were dropped."""
        changes = self.events_since(token)
        return None if changes is None else {event.node_id for event in changes}

    def events_since(self, token: str) -> Sequence[NodeEvent] | None:
        """Returns the changes after this token; None if some are no longer kept, or if it belongs to another run."""
        boot, _, revision = token.rpartition("-")
        if boot != self._boot or self._backlog is None or not revision.isascii() or not revision.isdigit():
            return None
        missed = self.revision - int(revision[:_DIGITS])
        if not 0 <= missed <= len(self._backlog):
            return None
        return tuple(islice(self._backlog, len(self._backlog) - missed, None))

    def add(self, subscription: Subscription) -> None:
        self._subscriptions.add(subscription)

    def discard(self, subscription: Subscription) -> None:
        self._subscriptions.discard(subscription)

    @property
    def vitals_subscriber_count(self) -> int:
        """Number of subscriptions with vitals."""
        return sum(subscription.vitals for subscription in self._subscriptions)

    def __len__(self) -> int:
        return len(self._subscriptions)


class LoadBandTracker:
    """The last load band of each node. A `load` event is published only when a node enters another band."""

    def __init__(self) -> None:
        self._edges: dict[str, int] = {}

    def update_band(self, node_id: str, load1_centi: int | None, usable_milli: int) -> str:
        """Records a node's load, and returns its new band; "" if the band is unchanged or this is the first sample."""
        if load1_centi is None or usable_milli <= 0:
            return ""
        load, before = 1000 * load1_centi // usable_milli, self._edges.get(node_id)
        name, edge = next(band for band in _BANDS if load >= band[1])
        if before is not None and before - _MARGIN <= load < before:
            return ""
        self._edges[node_id] = edge
        return "" if before in (None, edge) else name

    def remove_node(self, node_id: str) -> None:
        self._edges.pop(node_id, None)
