"""The rules of supervision, one by one. `tests/sim` runs them together under faults."""

from itertools import pairwise, permutations

import pytest
from shoal.agent.client.values import Worker
from shoal.agent.supervision.decisions import (
    Announce,
    EndWorker,
    FreeNodes,
    StartWorker,
    Supervision,
    WithdrawStart,
    WorkersView,
    surplus,
)

STEP = 0.25


def worker(instance, state="ready", *, started=1, draining=False):
    """The first letter of the instance is its node."""
    node = instance[0]
    return Worker("w", instance, "-", node, state, "ann", instance, {}, node, started, draining or state == "draining")


def supervisor(instance, started, count=3):
    return worker(instance, started=started)._replace(labels={"count": count})


class Scene:
    """One supervisor, and a view that the test changes by hand. `free`: the letters of the nodes with room."""

    def __init__(self, count, *workers, free="abcd", is_busy=False, supervisors=(), start_seconds=600):
        self.core, self.now = Supervision("me", count, start_seconds), 0.0
        self.workers, self.free, self.is_busy = list(workers), free, is_busy
        self.supervisors, self.closed, self.lines = supervisors, {}, []
        self.run(0.5)

    def run(self, seconds=STEP):
        """Returns what was ordered, such as `start a`, `start None`, `withdraw 1` and `end a1`."""
        orders = []
        for _ in range(round(seconds / STEP)):
            orders += self.core.observe(WorkersView(self.workers, self.supervisors, self.closed), self.now)
            if self.core.lacks_workers:
                names = {node: node for node in self.free if node not in self.core.paused_nodes(self.now)}
                orders += self.core.place(FreeNodes(names, "no GPU is free", self.is_busy), self.now)
            self.now += STEP
        return self.told(orders)

    def told(self, orders):
        told = []
        for order in orders:
            match order:
                case StartWorker():
                    told.append(f"start {order.node}")
                case WithdrawStart():
                    told.append(f"withdraw {order.number}")
                case EndWorker():
                    told.append(f"end {order.worker.instance}")
                case Announce():
                    self.lines.append(order.text)
        return told

    def said(self, words):
        return sum(words in line for line in self.lines)


def test_it_starts_what_is_missing_once_and_on_the_nodes_with_fewest():
    scene = Scene(3, worker("a1"))
    assert scene.run(60) == ["start b", "start c"]
    assert scene.said("starts a worker on b: 1 of 3 are placed")


def test_a_node_gets_its_second_start_when_the_first_has_shown_its_worker():
    scene = Scene(4, free="ab")
    assert scene.run() == ["start a", "start b"]
    scene.workers = [worker("b1", "starting")]
    assert scene.run(1) == ["withdraw 2", "start b"]
    scene.workers += [worker("b2", "starting")]
    assert scene.run() == ["withdraw 3"], "b has room, but it is the turn of a"


def test_it_never_moves_a_healthy_worker():
    assert Scene(2, worker("a1"), worker("a2")).run(100) == []


@pytest.mark.parametrize("lived", [1, 60])
def test_a_worker_that_ends_is_replaced_at_once_also_on_its_node(lived):
    scene = Scene(2, worker("a1"), worker("b1"), free="ab")
    scene.run(lived)
    del scene.workers[0]
    assert scene.run() == ["start a"]


def test_a_suspect_worker_starts_nothing_and_is_replaced_when_it_is_hidden():
    scene = Scene(2, worker("a1"), worker("b1"), free="bc")
    scene.run()
    scene.workers[0] = worker("a1", "suspect")
    assert scene.run(700) == []
    scene.workers, scene.closed = scene.workers[1:], {"a": "is dead"}
    assert scene.run() == ["start c"]
    assert scene.said("a1 on a is gone: its node is dead")


def test_a_suspect_worker_that_is_missing_from_a_living_node_counts_for_2_s():
    scene = Scene(2, worker("a1"), worker("b1"), free="c")
    scene.run(20)
    for seconds, orders in ((1.5, []), (2.5, ["start c"])):
        scene.workers = [worker("a1", "suspect"), worker("b1")]
        assert scene.run() == []
        scene.workers = [worker("b1")]
        assert scene.run(seconds) == orders


def test_a_draining_worker_ends_when_enough_others_have_been_ready_for_2_s():
    scene = Scene(2, worker("a1", "draining"), worker("b1"), free="bc")
    assert scene.run() == ["start c"]
    scene.workers.append(worker("c1", "starting"))
    assert scene.run(100) == ["withdraw 1"]
    scene.workers[-1] = worker("c1")
    assert scene.run(2) == []
    assert scene.run() == ["end a1"]


def test_without_room_a_draining_worker_runs_on_and_that_is_said_once():
    scene = Scene(1, worker("a1", "draining"), free="")
    assert scene.run(100) == []
    assert scene.said("has room for only 0 of 1: no GPU is free; so in spite of the drain, a1 on a must run on") == 1


def test_a_failed_start_tries_another_node_at_once():
    scene = Scene(1, free="ab")
    assert scene.run() == ["start a"]
    scene.told(scene.core.start_failed(1, "no such file", scene.now))
    assert scene.run() == ["start b"]
    assert scene.said("the start on a has failed: no such file")


def test_the_pause_of_a_failing_node_doubles_up_to_a_minute():
    scene, times = Scene(1, free="a"), []
    while len(times) < 10:
        if scene.run():
            times.append(scene.now)
            scene.core.start_failed(len(times), "exit code 1", scene.now)
    assert [int(later - earlier) for earlier, later in pairwise(times)] == [1, 2, 4, 8, 16, 32, 60, 60, 60]


def test_a_worker_that_crashes_soon_after_each_start_backs_off_too():
    scene, starts = Scene(1, free="a"), 0
    while scene.now < 120:
        if "start a" in scene.run():
            starts += 1
            scene.workers = [worker(f"a{starts}")]
            scene.run(1)
            scene.workers = []
    assert 5 < starts < 10


def test_a_worker_that_is_not_ready_in_time_is_ended_and_another_node_is_tried():
    scene = Scene(1, worker("a1", "starting"), start_seconds=20)
    assert scene.run(20) == []
    assert scene.run(0.5) == ["end a1", "start b"]


def test_a_start_without_a_worker_is_given_up_after_the_start_time():
    scene = Scene(1, start_seconds=20)
    assert scene.run(30) == ["start a", "withdraw 1", "start b"]


def test_a_start_on_a_node_that_dies_is_made_again_at_once():
    scene = Scene(1)
    scene.run()
    assert scene.core.nodes_in_doubt([]) == {"a"}
    scene.closed, scene.free = {"a": "is dead"}, "b"
    assert scene.run() == ["withdraw 1", "start b"]


def test_in_a_busy_cluster_one_start_waits_in_line_until_it_is_needed_no_more():
    scene = Scene(2, free="", is_busy=True)
    assert scene.run(1000) == ["start None"]
    assert scene.said("has room for only 0 of 2") == 1
    scene.workers = [worker("a1", "starting")]
    assert scene.run() == ["withdraw 1", "start None"]
    scene.workers.append(worker("b1"))
    assert scene.run() == ["withdraw 2"]


def test_a_start_is_withdrawn_when_a_lost_worker_returns():
    scene = Scene(1)
    scene.run()
    scene.workers = [worker("z1")]
    assert scene.run() == ["withdraw 1"]
    assert scene.said("withdraws the start on a: it is no longer needed")


def test_a_standby_takes_over_when_the_acting_supervisor_is_gone():
    me = supervisor("me", 2)
    scene = Scene(3, worker("a1"), worker("b1"), supervisors=[me, supervisor("z", 1)])
    assert scene.run(5) == []
    scene.supervisors = [me]
    assert scene.run() == ["start c"]
    assert scene.said("stands by: the supervisor on z acts") == scene.said("the acting supervisor is gone") == 1


def test_a_standby_acts_after_a_shortfall_of_30_s_with_nothing_starting():
    scene = Scene(3, worker("a1"), worker("b1", "starting"), supervisors=[supervisor("me", 2), supervisor("z", 1)])
    assert scene.run(100) == []
    scene.workers[1] = worker("b1")
    assert scene.run(30) == []
    assert scene.run() == ["start c"]
    scene.workers.append(worker("c1"))
    scene.run()
    del scene.workers[0]
    assert scene.run(20) == [], "it stands by again"


@pytest.mark.parametrize("count", [1, 5])
def test_a_standby_with_another_count_says_so_and_does_not_fight(count):
    supervisors = [supervisor("me", 2, count), supervisor("z", 1, 2)]
    scene = Scene(count, worker("a1"), worker("b1"), supervisors=supervisors)
    assert scene.run(200) == []
    assert scene.said(f"its count of 2 holds, not {count}") == 1


def test_a_surplus_is_chosen_by_one_rule_in_any_order():
    workers = [
        worker("d1", "starting", started=0),
        worker("a2", started=2),
        worker("b1", started=10),
        worker("c1", started=9),
        worker("a1", started=1),
    ]
    for shuffled in permutations(workers):
        assert surplus(shuffled, 1) == workers[:4]
    assert surplus([worker("b1"), worker("a1")], 1) == [worker("b1")]
    assert surplus([worker("a2"), worker("a1")], 1) == [worker("a2")]


def test_nothing_is_ended_while_a_worker_is_suspect():
    scene = Scene(1, worker("a1"), worker("b1"), worker("c1", "suspect"), worker("d1", "draining"))
    assert scene.run(100) == []
    scene.workers[2] = worker("c1")
    assert sorted(scene.run(3)) == ["end b1", "end c1", "end d1"]


def test_a_worker_that_does_not_end_counts_no_more_and_is_told_again():
    scene = Scene(1, worker("a1"), worker("b1"))
    assert scene.run(15) == ["end b1", "end b1"]


def test_an_isolated_supervisor_withdraws_its_starts_but_one_without_its_agent_keeps_them():
    scene = Scene(1)
    scene.run()
    assert scene.told(scene.core.blind("no agent")) == []
    assert scene.told(scene.core.blind("alone", is_isolated=True)) == ["withdraw 1"]
    assert not scene.core.lacks_workers
    assert scene.run(0.5) == [], "it listens first"
    assert scene.run() == ["start a"]
