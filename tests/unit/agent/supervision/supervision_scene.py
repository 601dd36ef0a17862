"""The decisions of one supervisor, with a view that a test changes by hand."""

from shoal.agent.client.values import Worker
from shoal.agent.supervision.core.events import SupervisorEvent
from shoal.agent.supervision.core.reconciler import Reconciler
from shoal.agent.supervision.core.start_origins import StartOrigins
from shoal.agent.supervision.core.values import (
    FreeNodes,
    Revision,
    ServiceSpec,
    ServiceView,
    StartFailure,
    StartWorker,
    StopWorker,
    WithdrawStart,
)

STEP = 0.25
NEW = Revision(1, "new", is_canary=True)


def worker(instance, state="ready", *, started=1, **labels):
    """The first letter of the instance is its node."""
    node, labels = instance[0], {f"shoal.{key}": value for key, value in labels.items()}
    return Worker("w", instance, "-", node, state, "ann", instance, labels, node, started, state == "draining")


def new(instance, state="ready"):
    return worker(instance, state, started=2, revision=1, digest="new")


def sick(instance, health):
    return worker(instance, "starting", served=True, health=health)


def supervisor(instance, started, count=3, **labels):
    row = worker(instance, started=started, **{"revision": 0} | labels)
    return row._replace(labels={"count": count, **row.labels})


class Scene:
    """One supervisor, and a view that the test changes by hand. `free`: the letters of the nodes with room.

    `suits`: those on which a worker would fit if `is_busy` ended.
    """

    def __init__(self, count, *workers, free="abcd", is_busy=False, supervisors=(), revision=None, **service):
        self.core, self.now = Reconciler("me", ServiceSpec("w", count, **service), revision), 0.0
        self.workers, self.free, self.is_busy = list(workers), free, is_busy
        self.supervisors, self.closed, self.vacating, self.isolated_on, self.lines = supervisors, {}, (), None, []
        self.other_users, self.suits, self.warnings, self.starts = (), "abcd", [], []
        self.origins = StartOrigins()
        self.demand = {}
        """More fields of the view."""
        self.run(0.5)

    def run(self, seconds=STEP):
        """Returns what was ordered, such as `start a`, `start None`, `withdraw 1` and `end a1`."""
        orders = []
        for _ in range(round(seconds / STEP)):
            view = ServiceView(self.workers, self.supervisors, self.closed, self.vacating, self.isolated_on)
            view = view._replace(other_users=self.other_users, **self.demand)
            orders += self.core.reconcile(view, self.now, self.origins)
            if search := self.core.pending_search:
                names = {
                    node: node
                    for node in self.free
                    if node not in search.excluded_nodes and search.only_node in (None, node)
                }
                clearable = [node for node in search.in_place_candidates if self.is_busy and node in self.suits]
                orders += self.core.handle_search_result(
                    self.found(search, FreeNodes(names, "no GPU is free", self.is_busy, clearable)), self.now
                )
            self.now += STEP
        return self.told(orders)

    def found(self, _search, free):
        return free

    def told(self, orders):
        told = []
        for order in orders:
            match order:
                case StartWorker():
                    told.append(f"start {order.node}")
                    self.starts.append(order)
                case WithdrawStart():
                    told.append(f"withdraw {order.number}")
                case StopWorker():
                    told.append(f"end {order.worker.instance}")
                case SupervisorEvent():
                    self.lines.append(order.text)
                    self.warnings += self.lines[-1:] if order.is_warning else []
        return told

    def said(self, words):
        return sum(words in line for line in self.lines)

    def until(self, order, most=200):
        """Returns the seconds that pass before this order."""
        began = self.now
        while order not in self.run():
            assert self.now < began + most, self.lines
        return self.now - STEP - began

    def fail(self, number, **how):
        self.told(self.core.handle_start_failure(number, StartFailure("exit code 1", **how), self.now))

    def show(self, *workers, seconds=STEP):
        """Makes these the workers, and returns what is ordered."""
        self.workers = list(workers)
        return self.run(seconds)

    def label(self, key):
        return self.core.labels_to_publish(self.now).get(key)
