"""`SupervisorLoop`: shows the agent's view to the decisions, and carries out their orders.

One thread decides. Whatever may block has a thread of its own, and reports to that one.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NoReturn

from ..client import requests
from ..client.claim import new_id
from ..client.client import Client
from ..client.values import Worker
from ..errors import AgentClosed, DeadlinePassed, NoMatch, ShoalError, TryAgain
from ..jobs.queue.process.tie import Tie
from .decisions import (
    STEADY_SECONDS,
    Announce,
    EndWorker,
    FreeNodes,
    StartWorker,
    Supervision,
    SupervisorOrder,
    WithdrawStart,
    WorkersView,
)
from .room import all_of, free_nodes
from .starts import StartFailure, run_start
from .workers import ISOLATED, end_worker, is_joining, own_workers, supervising

# Seconds between two looks while nothing changes. The decisions have timers, and room appears without an event.
_LOOK_SECONDS = 0.25
_UNRELATED_CHANGES = ("load", "claims", "history", "engines", "keys", "vitals")
_CLOSED = {"dead": "is dead", "left": "has left", "draining": "drains"}


class SupervisorLoop:
    """One supervisor. `request`: a worker's arguments of `reserve`. `start` gets a node and a requirement."""

    def __init__(  # noqa: PLR0913 - the parts of a supervisor
        self,
        shoal: Client,
        name: str,
        count: int,
        *,
        request: Mapping[str, Any],
        start: Callable[[str | None, str], object],
        start_seconds: float,
        report: Callable[[Announce], object],
    ) -> None:
        self._shoal, self._name, self._request, self._start, self._report = shoal, name, request, start, report
        self._instance, self._user, self._count = new_id(), "", count
        self._decisions = Supervision(self._instance, count, start_seconds)
        self._inbox: SimpleQueue[tuple[int, StartFailure] | None] = SimpleQueue()
        self._ties: dict[int, Tie] = {}
        self._learned = ""
        """The requirement that a start has added to the given one."""
        self._generation: int | None = None
        """That of the agent, once it knows its cluster."""
        self._changed = threading.Condition()
        self._ready: tuple[Worker, ...] = ()
        self._last_warning = ""
        self._failure: BaseException | None = None

    def wait(self, timeout: float | None) -> tuple[Worker, ...]:
        until = time.monotonic() + (math.inf if timeout is None else requests.seconds(timeout))
        with self._changed:
            while self._failure is None and len(self._ready) < self._decisions.count:
                if (left := until - time.monotonic()) <= 0:
                    text = f"{len(self._ready)} of {self._decisions.count} workers of {self._name} are ready"
                    raise DeadlinePassed(f"{text} after {timeout:g} s", hint=self._last_warning or None)
                self._changed.wait(min(left, 60))
            if self._failure is not None:
                raise self._failure
            return self._ready

    def run_until_failure(self) -> NoReturn:
        """Blocks for as long as the supervisor runs."""
        with self._changed:
            while self._failure is None:
                self._changed.wait()
            raise self._failure

    @contextlib.contextmanager
    def running(self) -> Generator[None]:
        free_nodes(self._shoal, self._request, 1, is_strict=True)
        with supervising(self._shoal, self._name, self._instance, self._count) as self._user:
            deciding = _in_thread(self._decide)
            _in_thread(self._watch)
            try:
                yield
            finally:
                self._fail(AgentClosed(f"the supervisor of {self._name} has ended"))
                self._inbox.put(None)
                deciding.join(STEADY_SECONDS)
                for tie in list(self._ties.values()):
                    tie.cut()

    def _fail(self, error: BaseException) -> None:
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    def _watch(self) -> None:
        while self._failure is None:
            with contextlib.suppress(ShoalError):
                for change in self._shoal.watch(labels=False):
                    if change.kind not in _UNRELATED_CHANGES and self._inbox.empty():
                        self._inbox.put(None)
            time.sleep(_LOOK_SECONDS)

    def _decide(self) -> None:
        try:
            while self._failure is None:
                self._look()
                with contextlib.suppress(Empty):
                    if (failed := self._inbox.get(timeout=_LOOK_SECONDS)) is not None:
                        self._hear(*failed)
        except BaseException as error:
            self._fail(error)
            raise

    def _hear(self, number: int, failure: StartFailure) -> None:
        if (tie := self._ties.pop(number, None)) is not None:
            tie.cut()
        now = time.monotonic()
        self._obey(self._decisions.start_failed(number, failure.reason, now, is_refusal=failure.is_refusal))

    def _look(self) -> None:
        decisions, ready = self._decisions, ()
        try:
            view = self._view()
        except ShoalError as error:
            self._obey(decisions.blind(error.message, is_isolated=error.message == ISOLATED))
        else:
            self._obey(decisions.observe(view, time.monotonic()))
            if decisions.lacks_workers:
                self._obey(decisions.place(self._free_nodes(), time.monotonic()))
            ready = decisions.ready()
        with self._changed:
            self._ready = ready
            self._changed.notify_all()

    def _view(self) -> WorkersView:
        """Returns what the agent knows. Raises ShoalError if that cannot be trusted."""
        shoal = self._shoal
        found = shoal.workers(self._name)
        if (generation := shoal.show().generation) != self._generation:
            if is_joining(shoal.status()):
                raise TryAgain("the agent has just started, and looks for the other nodes")
            is_first, self._generation = self._generation is None, generation
            if not is_first:
                raise TryAgain("the agent has restarted")
        if found.picture.isolated:
            raise TryAgain(ISOLATED)
        workers, closed = own_workers(found, self._user), dict[str, str]()
        for node_id in self._decisions.nodes_in_doubt(workers):
            try:
                node = shoal.show(node_id)
            except NoMatch:
                closed[node_id] = "is forgotten"
            else:
                if why := _CLOSED.get(node.state) or _CLOSED.get(node.schedulable):
                    closed[node_id] = why
        return WorkersView(workers, [each for each in found.supervisors if each.user == self._user], closed)

    def _requirement(self, avoid: Sequence[str]) -> str:
        return all_of(self._request.get("requirement", ""), ", ".join(f'node.id!="{each}"' for each in avoid))

    def _free_nodes(self) -> FreeNodes:
        requirement = all_of(self._requirement(self._decisions.paused_nodes(time.monotonic())), self._learned)
        try:
            return free_nodes(self._shoal, {**self._request, "requirement": requirement}, self._decisions.nodes_wanted)
        except ShoalError as error:
            return FreeNodes({}, error.message)

    def _obey(self, orders: Sequence[SupervisorOrder]) -> None:
        for order in orders if self._failure is None else ():
            match order:
                case StartWorker():
                    self._ties[order.number] = Tie()
                    _in_thread(partial(self._run_start, order, self._ties[order.number]))
                case WithdrawStart():
                    self._ties.pop(order.number).cut()
                case EndWorker():
                    _in_thread(partial(self._end, order.worker))
                case Announce():
                    self._announce(order)

    def _announce(self, line: Announce) -> None:
        if line.is_warning:
            self._last_warning = line.text
        with contextlib.suppress(OSError, ValueError):  # a closed terminal or a full disk must not end the supervision
            self._report(line)

    def _run_start(self, order: StartWorker, tie: Tie) -> None:
        start = partial(self._start, order.node, self._requirement(order.avoid))
        failure = run_start(start, tie, has_node=order.node is not None, cares=lambda: self._failure is None)
        self._learned = tie.requirement or self._learned
        if failure is not None:
            self._inbox.put((order.number, failure))

    def _end(self, worker: Worker) -> None:
        if problem := end_worker(self._shoal, worker):
            self._announce(Announce(problem, is_warning=True))


def _in_thread(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, name="shoal-supervisor", daemon=True)
    thread.start()
    return thread
