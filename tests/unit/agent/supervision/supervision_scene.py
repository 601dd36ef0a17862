"""A harness for the decision logic of a supervisor, the component that keeps a service's workers running.

A test sets the workers and free nodes by hand, advances the time, and checks which actions the supervisor takes. No
threads or I/O are involved.
"""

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
    """Returns a `Worker` with this instance id, on the node named by the id's first letter ("a1" runs on "a").

    Further keywords become labels with the prefix `shoal.`.
    """
    node = instance[0]
    labels = {f"shoal.{key}": value for key, value in labels.items()}
    return Worker("w", instance, "-", node, state, "ann", instance, labels, node, started, state == "draining")


def new(instance, state="ready"):
    """Returns a `Worker` that already runs the new version (revision 1) of its service during a rolling update."""
    return worker(instance, state, started=2, revision=1, digest="new")


def sick(instance, health):
    """Returns a `Worker` that has served before, but is no longer ready. `health` is its health check's result."""
    return worker(instance, "starting", served=True, health=health)


def supervisor(instance, started, count=3, **labels):
    """Returns a fake cluster entry for a supervisor, the process that keeps `count` workers of a service running.

    Tests use such entries to simulate several supervisors of one service.
    """
    row = worker(instance, started=started, **{"revision": 0} | labels)
    return row._replace(labels={"count": count, **row.labels})


class Scene:
    """A test harness for the reconciliation loop of a supervisor, which keeps a service's workers running.

    The test describes the cluster by setting attributes such as `workers` and `free`. It then calls `run`, and checks
    which workers the supervisor starts or stops.
    """

    def __init__(self, count, *workers, free="abcd", is_busy=False, supervisors=(), revision=None, **service):
        """Sets up a test of a supervisor that must keep `count` workers running, and lets it take its first steps.

        `workers` and `supervisors` already run in the fake cluster. `free` names the nodes with capacity for a worker,
        one letter for each node. `is_busy` means that other work occupies nodes that would otherwise fit a worker.
        `revision` is the version of the service to roll out. Further keywords are fields of `ServiceSpec`.
        """
        # The code under test is the supervisor "me" of the service "w".
        self.core = Reconciler("me", ServiceSpec("w", count, **service), revision)
        # This records which worker launch has made which resource claim. It starts out empty.
        self.origins = StartOrigins()
        self.now = 0.0

        # The next attributes describe the fake cluster. A test may change them between calls of `run`.
        self.workers = list(workers)
        self.supervisors = supervisors
        self.other_users = ()
        self.free = free
        self.is_busy = is_busy
        # The names of the nodes (a, b, c and d) that are large enough for a worker, even if they are busy now.
        self.suits = "abcd"
        # Maps each node that cannot take new workers to the reason, such as `NodeUnavailability.DEAD`.
        self.closed = {}
        # The nodes on which a stopped worker is still draining, and so still holds its resources.
        self.vacating = ()
        # To simulate a network partition that cuts off the local node, a test sets this attribute to that node's id.
        self.isolated_on = None
        # Further facts that the supervisor should see. For example, `{"has_requests": True}` simulates traffic for a
        # service that scales to zero. The keys are fields of `ServiceView`.
        self.demand = {}

        # All messages that the supervisor has reported, including its warnings.
        self.lines = []
        self.warnings = []
        # The worker launches that the supervisor has requested, as `StartWorker` objects.
        self.starts = []

        # Reconcile for half a second of simulated time, so that the test begins with a running supervisor.
        self.run(0.5)

    def run(self, seconds=STEP):
        """Runs the supervisor for `seconds` of simulated time, and returns its actions as strings.

        Examples are "start a" (start a worker on node a), "withdraw 1" (cancel launch number 1) and "end a1" (stop
        worker a1). "start None" starts a worker without choosing a node.
        """
        actions = []
        for _ in range(round(seconds / STEP)):
            view = ServiceView(self.workers, self.supervisors, self.closed, self.vacating, self.isolated_on)
            view = view._replace(other_users=self.other_users, **self.demand)
            actions += self.core.reconcile(view, self.now, self.origins)
            # Before it starts a worker, the decision logic asks which nodes have free capacity. A real agent would
            # answer later, but this harness answers at once.
            if search := self.core.pending_search:
                actions += self.core.handle_search_result(self._search_free_nodes(search), self.now)
            self.now += STEP
        return self.told(actions)

    def _search_free_nodes(self, search):
        """Answers the supervisor's search for nodes with free capacity, from the nodes that the test has set up."""
        names_by_id = {
            node: node for node in self.free if node not in search.excluded_nodes and search.only_node in (None, node)
        }
        in_place_nodes = [node for node in search.in_place_candidates if self.is_busy and node in self.suits]
        return self.found(search, FreeNodes(names_by_id, "no GPU is free", self.is_busy, in_place_nodes))

    def found(self, _search, free):
        """A hook through which a subclass can alter the result of the supervisor's search for free nodes.

        By default, it returns the result `free` unchanged.
        """
        return free

    def told(self, actions):
        """Converts the supervisor's actions to short strings that tests can compare, such as "start a" or "end a1".

        The actions also include log messages. Those are appended to `self.lines`, and are not returned.
        """
        summaries = []
        for action in actions:
            match action:
                case StartWorker():
                    summaries.append(f"start {action.node}")
                    self.starts.append(action)
                case WithdrawStart():
                    summaries.append(f"withdraw {action.number}")
                case StopWorker():
                    summaries.append(f"end {action.worker.instance}")
                case SupervisorEvent():
                    self.lines.append(action.text)
                    if action.is_warning:
                        self.warnings.append(action.text)
        return summaries

    def said(self, words):
        """Returns how many of the supervisor's messages contain the text `words`."""
        return sum(words in line for line in self.lines)

    def until(self, order, most=200):
        """Runs the supervisor until it takes the action `order`, such as "start a". Returns the seconds that passed.

        Fails the test after `most` seconds.
        """
        began = self.now
        while order not in self.run():
            assert self.now < began + most, self.lines
        return self.now - STEP - began

    def fail(self, number, **failure_fields):
        """Tells the supervisor that the worker launch with this number has failed. Keywords go to `StartFailure`."""
        self.told(self.core.handle_start_failure(number, StartFailure("exit code 1", **failure_fields), self.now))

    def show(self, *workers, seconds=STEP):
        """Lets the supervisor see exactly these workers in the cluster, and runs it for `seconds` of simulated time.

        Returns the supervisor's actions as strings, such as "start a".
        """
        self.workers = list(workers)
        return self.run(seconds)

    def label(self, key):
        """Returns the value of a label that the supervisor currently publishes about itself, or None."""
        return self.core.labels_to_publish(self.now).get(key)
