"""`Supervision`: decides which workers to start and to end. The view and the time come in, and orders go out.

It does no I/O and reads no clock, so that `supervisor` and the simulator run the same code. Supervisors exchange no
messages. Each works from its own node's view, and all end a surplus by one rule, so an overlap corrects itself.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ..client.values import Worker

# Seconds for which a supervisor only listens after it was blind. Two that begin together must hear of each other first.
LISTEN_SECONDS = 0.5
# Seconds for which a state must hold before a worker is ended for it. Gossip has reached callers and other supervisors.
STEADY_SECONDS = 2.0
# Seconds for which a standby leaves a task to the acting supervisor.
STANDBY_SECONDS = 30.0
# Seconds for which a worker must stay ready to prove its node. A server that crashes at its first request does not.
_PROVEN_SECONDS = 10.0
# Seconds after which a worker that is still there is told again to end.
_REPEAT_SECONDS = 10.0
# Limit in seconds of the pause after failed starts. It begins at 1 s, and doubles.
_LONGEST_PAUSE = 60
# Seconds after a pause from which a node's failures count no more.
_FORGET_SECONDS = 600.0
# Seconds between two searches for room while there is none.
_SEARCH_SECONDS = 1.0


class WorkersView(NamedTuple):
    """The workers with a claim, and the supervisors, of one user and name.

    `closed`: why a node takes no work, such as "is dead", by id. It needs to cover only `nodes_in_doubt`.
    """

    workers: Sequence[Worker]
    supervisors: Sequence[Worker] = ()
    closed: Mapping[str, str] = {}


class FreeNodes(NamedTuple):
    """The `names` of the nodes that have room for a worker now, by id, best first.

    `why_none`: the reason if there is no such node. `is_busy`: a node would fit if other work ended.
    """

    names: Mapping[str, str]
    why_none: str = ""
    is_busy: bool = False


class StartWorker(NamedTuple):
    """Start a worker on this node. Without a node: wait in line for any node that is not in `avoid`."""

    number: int
    node_id: str | None
    node: str | None
    avoid: tuple[str, ...] = ()


class WithdrawStart(NamedTuple):
    """The start counts no more. End it, unless it has its claim already."""

    number: int


class EndWorker(NamedTuple):
    """Cancel the claim of this worker."""

    worker: Worker


class Announce(NamedTuple):
    """A line for the user."""

    text: str
    is_warning: bool = False


SupervisorOrder = StartWorker | WithdrawStart | EndWorker | Announce


@dataclass
class _SeenWorker:
    """`since`: when it began or ceased to serve. `ended_at`: when it was last told to end.

    `listed_at`: when the view last had it.
    """

    worker: Worker
    since: float
    serves: bool = False
    has_served: bool = False
    is_proven: bool = False
    ended_at: float | None = None
    listed_at: float = -math.inf


class _Backoff(NamedTuple):
    failures: int = 0
    until: float = -math.inf


def _pause(failures: int) -> int:
    return 0 if failures < 1 else min(_LONGEST_PAUSE, 1 << min(failures - 1, 16))


def named(worker: Worker) -> str:
    return f"{worker.instance} on {worker.node}"


def surplus(workers: Sequence[Worker], count: int) -> list[Worker]:
    """Returns the workers to end so that `count` remain. Every release must choose the same ones.

    `started` is stamped once, by the worker's agent, so wrong clocks cannot make two supervisors disagree.
    """
    left, chosen = list(workers), list["Worker"]()
    on_node = Counter(worker.node_id for worker in left)
    while len(left) > count:
        worker = max(
            left, key=lambda w: (w.state != "ready", on_node[w.node_id], w.started or 0, w.node_id, w.instance)
        )
        left.remove(worker)
        on_node[worker.node_id] -= 1
        chosen.append(worker)
    return chosen


class Supervision:
    """One supervisor, which others see as the instance `me`. Call `observe` at each change, and twice a second.

    After that, `lacks_workers` asks for a call of `place`. The free nodes are a second step, because finding them costs
    much more than listing the workers.
    """

    def __init__(self, me: str, count: int, start_seconds: float) -> None:
        self._me, self._own_count, self._start_seconds = me, count, start_seconds
        self.count: int = count
        """The count in force: that of the acting supervisor. With two counts, each would undo the other's work."""
        self.lacks_workers: bool = False
        self._seen: dict[tuple[str, str], _SeenWorker] = {}
        self._starts: dict[int, tuple[StartWorker, float]] = {}
        """The starts whose workers have not appeared, oldest first, each with its time."""
        self._last_number = 0
        self._backoffs: dict[str | None, _Backoff] = {}
        """By node id. None stands for the line."""
        self._overall = _Backoff()
        self._sighted_at: float | None = None
        self._room_since: float | None = None
        self._no_room_since: float | None = None
        self._next_search = -math.inf
        self._due_since: float | None = None
        self._has_stepped_in = False
        self._surplus: tuple[list[str], float] = [], 0.0
        self._notices: dict[str, object] = {}
        self._orders: list[SupervisorOrder] = []

    @property
    def nodes_wanted(self) -> int:
        """The number of best free nodes that surely includes enough without a worker, a start or a failure."""
        return 2 * self.count + len(self._backoffs)

    def paused_nodes(self, now: float) -> tuple[str, ...]:
        """Returns the ids of the nodes on which starts have failed lately. The free nodes must leave them out."""
        return tuple(key for key, each in self._backoffs.items() if key is not None and now < each.until)

    def ready(self) -> tuple[Worker, ...]:
        """Returns the ready workers that count."""
        return tuple(seen.worker for seen in self._counted() if seen.worker.state == "ready")

    def nodes_in_doubt(self, workers: Sequence[Worker]) -> set[str]:
        """Returns the ids of the nodes that have an open start, or that have lost a worker."""
        gone = self._seen.keys() - {(worker.node_id, worker.instance) for worker in workers}
        return {node_id for node_id, _ in gone} | {start.node_id for start, _ in self._starts.values() if start.node_id}

    def blind(self, reason: str, *, is_isolated: bool = False) -> list[SupervisorOrder]:
        """Takes the place of `observe` while the view cannot be trusted."""
        self._notice("blind", f"starts and ends nothing for now: {reason}", is_warning=True)
        self._sighted_at = self._due_since = None
        self.lacks_workers, self._surplus = False, ([], 0.0)
        for number in list(self._starts) if is_isolated else ():
            self._withdraw(number, reason)
        return self._take_orders()

    def observe(self, view: WorkersView, now: float) -> list[SupervisorOrder]:
        if self._sighted_at is None:
            self._sighted_at = now
        self.lacks_workers = False
        if now < self._sighted_at + LISTEN_SECONDS:
            return []
        if self._notices.pop("blind", None):
            self._say("sees the cluster again")
        is_first = self._choose_role(view.supervisors)
        self._follow_workers(view, now)
        self._follow_starts(view, now)
        counted, ends = self._counted(), self._due_ends(now)
        missing = max(0, self.count - len(counted))
        if is_first or self._steps_in(missing, ends, now):
            for seen, reason in ends:
                self._end(seen, reason, now)
        else:
            missing = 0
        # A start in line keeps its turn while a node gets another try, because that will probably fail again.
        is_trial = any(not seen.serves and seen.worker.node_id in self._backoffs for seen in counted)
        for start in self._placed_starts()[missing:] + ([] if missing or is_trial else self._starts_in_line()):
            self._withdraw(start.number, "it is no longer needed")
        self.lacks_workers = missing > len(self._placed_starts()) and now >= max(self._overall.until, self._next_search)
        if not missing:
            self._room_since = self._no_room_since = None
            self._notices.pop("room", None)
        return self._take_orders()

    def place(self, free: FreeNodes, now: float) -> list[SupervisorOrder]:
        """Starts the missing workers on the free nodes that have the fewest."""
        self._backoffs = {key: each for key, each in self._backoffs.items() if now < each.until + _FORGET_SECONDS}
        if not free.names:
            self._lack_room(free, now)
            return self._take_orders()
        self._no_room_since = None
        if self._room_since is None:
            self._room_since = now
        if self._starts_in_line() and now < self._room_since + STEADY_SECONDS:
            return []  # that start is about to get the room
        counted, placed = self._counted(), self._placed_starts()
        load = Counter(seen.worker.node_id for seen in counted) + Counter(start.node_id for start in placed)
        for _ in range(self.count - len(counted) - len(placed)):
            # The room of a node that has just got a start may be gone. Another node would spoil the spread.
            recent = {start.node_id for start, at in self._starts.values() if now < at + STEADY_SECONDS}
            best = min(free.names, key=lambda each: (load[each], each in recent, self._backoff(each).failures))
            if best in recent:
                break
            load[best] += 1
            self._start(best, free.names[best], now)
            self._say(f"starts a worker on {free.names[best]}: {len(counted)} of {self.count} are placed")
        return self._take_orders()

    def start_failed(self, number: int, reason: str, now: float, *, is_refusal: bool = False) -> list[SupervisorOrder]:
        """Notes that a start has ended. `is_refusal`: it got no claim, so the worker's program is not at fault."""
        if number in self._starts:
            start, _ = self._starts.pop(number)
            where = "in line" if start.node is None else f"on {start.node}"
            self._say(f"the start {where} has failed: {reason}", is_warning=True)
            self._back_off(start.node_id, now, is_refusal=is_refusal)
        elif not is_refusal:  # the end of its worker has counted already, but only the start knows why
            self._say(reason)
        return self._take_orders()

    def _choose_role(self, supervisors: Sequence[Worker]) -> bool:
        """Returns True if this supervisor acts. The oldest does, so that a further one changes nothing."""
        first = min(supervisors, key=lambda each: (each.started or 0, each.node_id, each.instance), default=None)
        if first is None or first.instance == self._me:
            self.count, self._due_since, self._has_stepped_in = self._own_count, None, False
            because = ": the acting supervisor is gone" if "role" in self._notices else ""
            self._notice("role", f"keeps {self.count} placed{because}", state=self._me)
            return True
        count = first.labels.get("count")
        self.count = count if type(count) is int else self._own_count
        text = f"stands by: the supervisor on {first.node} acts"
        if self.count != self._own_count:
            text += f", and its count of {self.count} holds, not {self._own_count}; end it to change the count"
        self._notice("role", text, is_warning=self.count != self._own_count)
        return False

    def _steps_in(self, missing: int, ends: Sequence[object], now: float) -> bool:
        """Returns True if this standby acts too. It then goes on until all is in order."""
        is_starting = any(seen.worker.state == "starting" for seen in self._counted())
        if not (ends or (missing and not is_starting)):
            self._due_since = None
        elif self._due_since is None:
            self._due_since = now
        elif now >= self._due_since + STANDBY_SECONDS and not self._has_stepped_in:
            self._has_stepped_in = True
            what = "a shortfall" if missing else "a surplus"
            self._say(f"acts too: {what} has lasted {STANDBY_SECONDS:.0f} s")
        if not missing and len(self._seen) == self.count and not is_starting:
            self._has_stepped_in = False
        return self._has_stepped_in

    def _follow_workers(self, view: WorkersView, now: float) -> None:
        current = {(worker.node_id, worker.instance): worker for worker in view.workers}
        for key in [key for key in self._seen if key not in current]:
            seen, why_closed = self._seen[key], view.closed.get(key[0], "")
            # The news of a restarted agent can come in several packets, and its workers in a later one.
            if why_closed or seen.worker.state != "suspect" or now >= seen.listed_at + STEADY_SECONDS:
                self._note_end(self._seen.pop(key), why_closed, now)
        for key, worker in current.items():
            if (seen := self._seen.get(key)) is None:
                seen = self._seen[key] = _SeenWorker(worker, now)
                self._settle_start(worker)
            elif worker.draining and not seen.worker.draining:
                self._say(f"{named(worker)} counts no more: its node drains")
            elif worker.state == "suspect" and seen.worker.state != "suspect":
                self._say(f"{named(worker)} is suspect, and counts until its node is dead")
            serves = seen.serves if worker.state == "suspect" else worker.state != "starting"
            if serves != seen.serves:
                seen.serves, seen.has_served, seen.since = serves, True, now
                self._say(f"{named(worker)} is {'ready' if serves else 'no longer ready'}")
            elif serves and seen.worker.state == "suspect" != worker.state:
                self._say(f"{named(worker)} is back")
            seen.worker, seen.listed_at = worker, now
            if serves and not seen.is_proven and now >= seen.since + _PROVEN_SECONDS:
                seen.is_proven, self._overall = True, _Backoff()
                self._backoffs.pop(worker.node_id, None)

    def _note_end(self, seen: _SeenWorker, why_closed: str, now: float) -> None:
        worker, self._next_search = seen.worker, -math.inf
        if seen.ended_at is not None:
            return
        if why_closed or seen.is_proven:
            self._overall = _Backoff()  # failures of other starts must not delay this replacement
            self._say(f"{named(worker)} is gone: its node {why_closed}" if why_closed else f"{named(worker)} has ended")
        else:
            self._say(f"{named(worker)} has ended {'soon after' if seen.has_served else 'before'} it was ready")
            self._back_off(worker.node_id, now, has_served=seen.has_served)

    def _settle_start(self, worker: Worker) -> None:
        """Takes a new worker for the result of a start. If it is another supervisor's, the surplus ends later."""
        starts = [start for start in self._placed_starts() if start.node_id == worker.node_id] + self._starts_in_line()
        if starts:
            del self._starts[starts[0].number]
            self._backoffs.pop(None, None)
            self._next_search = -math.inf
            self._orders.append(WithdrawStart(starts[0].number))

    def _follow_starts(self, view: WorkersView, now: float) -> None:
        for number, (start, asked_at) in list(self._starts.items()):
            if start.node_id is not None and start.node_id in view.closed:
                self._withdraw(number, f"that node {view.closed[start.node_id]}")
            elif start.node_id is not None and now >= asked_at + self._start_seconds:
                self._withdraw(number, f"it has no worker after {self._start_seconds:g} s")
                self._back_off(start.node_id, now)

    def _counted(self) -> list[_SeenWorker]:
        return [seen for seen in self._seen.values() if seen.ended_at is None and not seen.worker.draining]

    def _placed_starts(self) -> list[StartWorker]:
        return [start for start, _ in self._starts.values() if start.node_id is not None]

    def _starts_in_line(self) -> list[StartWorker]:
        return [start for start, _ in self._starts.values() if start.node_id is None]

    def _due_ends(self, now: float) -> list[tuple[_SeenWorker, str]]:
        """Returns the workers to end now, each with the reason."""
        everyone, counted = self._seen.values(), self._counted()
        if any(seen.worker.state == "suspect" for seen in everyone):
            self._surplus = [], now
            return []
        ends: list[tuple[_SeenWorker, str]] = []
        extra = [worker.instance + worker.node_id for worker in surplus([seen.worker for seen in counted], self.count)]
        if extra != self._surplus[0]:
            self._surplus = extra, now
        staying = [seen for seen in counted if seen.worker.instance + seen.worker.node_id not in extra]
        steady = sum(seen.serves and now >= seen.since + STEADY_SECONDS for seen in staying)
        for seen in everyone:
            worker = seen.worker
            if seen.ended_at is not None:
                if now >= seen.ended_at + _REPEAT_SECONDS:
                    ends.append((seen, "it is still there"))
            elif not seen.serves and now >= seen.since + self._start_seconds:
                ends.append((seen, f"it is not ready after {self._start_seconds:g} s"))
            elif worker.draining and steady >= self.count:
                ends.append((seen, f"its node drains, and {steady} ready elsewhere are enough"))
            elif worker.instance + worker.node_id in extra and now >= self._surplus[1] + STEADY_SECONDS:
                ends.append((seen, f"{len(counted)} are placed, and the count is {self.count}"))
        return ends

    def _end(self, seen: _SeenWorker, reason: str, now: float) -> None:
        if seen.ended_at is None and not seen.serves and now >= seen.since + self._start_seconds:
            self._back_off(seen.worker.node_id, now)
        seen.ended_at = now
        self._say(f"ends {named(seen.worker)}: {reason}")
        self._orders.append(EndWorker(seen.worker))

    def _lack_room(self, free: FreeNodes, now: float) -> None:
        self._room_since, self._next_search = None, now + _SEARCH_SECONDS
        if self._no_room_since is None:
            self._no_room_since = now
        have, paused = len(self._counted()), self.paused_nodes(now)
        # For a moment, the view lacks the room of a worker that has just ended.
        has_lasted = now >= self._no_room_since + STEADY_SECONDS
        if has_lasted and not paused and not self._placed_starts():
            draining = [each.worker for each in self._seen.values() if each.worker.draining and each.ended_at is None]
            text = f"has room for only {have} of {self.count}: {free.why_none}"
            if draining:
                text += f"; so in spite of the drain, {' and '.join(map(named, draining))} must run on"
            self._notice("room", text, state=(have, len(draining)), is_warning=True)
        # Others' jobs would take each GPU that becomes free. One start is enough, because the next follows it at once.
        if free.is_busy and not self._starts and now >= self._backoff(None).until and (has_lasted or not paused):
            self._start(None, None, now, avoid=paused)
            self._say(f"waits in line for a node: {have} of {self.count} are placed")

    def _start(self, node_id: str | None, node: str | None, now: float, avoid: tuple[str, ...] = ()) -> None:
        self._last_number += 1
        start = StartWorker(self._last_number, node_id, node, avoid)
        self._starts[start.number] = start, now
        self._orders.append(start)

    def _withdraw(self, number: int, reason: str) -> None:
        start, _ = self._starts.pop(number)
        self._say(f"withdraws the start {'in line' if start.node is None else f'on {start.node}'}: {reason}")
        self._orders.append(WithdrawStart(number))

    def _backoff(self, node_id: str | None) -> _Backoff:
        return self._backoffs.get(node_id, _Backoff())

    def _back_off(self, node_id: str | None, now: float, *, is_refusal: bool = False, has_served: bool = False) -> None:
        """Pauses the node. All starts pause beyond `count` failed nodes, or a bad command would race over all.

        The first early end of a worker that has served costs no pause, because it is replaced at once.
        """
        failures = self._backoff(node_id).failures + 1
        self._backoffs[node_id] = _Backoff(failures, now + _pause(failures - 1 if has_served else failures))
        if failures == 1 and not is_refusal:
            failures = self._overall.failures + 1
            self._overall = _Backoff(failures, now + _pause((failures - 1) // max(1, self.count)))

    def _say(self, text: str, *, is_warning: bool = False) -> None:
        self._orders.append(Announce(text, is_warning))

    def _notice(self, topic: str, text: str, *, state: object = None, is_warning: bool = False) -> None:
        """Says a text once, until the `state` of its topic changes. By default, that is the text."""
        if self._notices.get(topic) != (state or text):
            self._notices[topic] = state or text
            self._say(text, is_warning=is_warning)

    def _take_orders(self) -> list[SupervisorOrder]:
        orders, self._orders = self._orders, []
        return orders
