"""A worker keeps its card, and returns to it. The nodes a and b have cards, c a small APU, and d graphics."""

from itertools import permutations

import pytest
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.node_failures import FAILURE_EXPIRY_SECONDS
from shoal.agent.supervision.core.values import CPU_SPEED, CapacitySearch
from shoal.capabilities.values.speeds import NodeGpu
from supervision_scene import NEW, Scene, new, supervisor, worker

SMALL = {"c": NodeGpu.SMALL_APU, "d": NodeGpu.GRAPHICS}
REMARK = "shoal.on_small_gpu"


class Lab(Scene):
    """`fast`: more fields of the answer to a search for fast GPUs. `has_small_gpus`: the cluster has c and d."""

    def __init__(self, count, *workers, fast=None, **how):
        self.fast = fast or {}
        self.has_small_gpus = True
        super().__init__(count, *workers, **{"moves_off_small_gpus": True, "is_busy": True} | how)

    def run(self, *seconds):
        self.demand["gpu_by_worker"] = {(it.node, it.instance): SMALL.get(it.node, NodeGpu.FAST) for it in self.workers}
        return super().run(*seconds)

    def found(self, search, free):
        if search.needs_fast_gpu:
            names = {node: node for node in free.names_by_id if node not in SMALL}
            return free._replace(names_by_id=names, in_place_nodes=set(free.in_place_nodes) - SMALL.keys())._replace(
                **self.fast
            )
        small = {node: SMALL[node] for node in free.names_by_id if node in SMALL}
        may_get_small_gpu = self.has_small_gpus and not free.names_by_id
        return free._replace(small_gpus=small, integrated_gpu_nodes=frozenset("d"), may_get_small_gpu=may_get_small_gpu)


def updating(count, *workers, **how):
    return Lab(count, *workers, revision=NEW, digest="new", **how)


@pytest.mark.parametrize("old", ["c1", "d1"])
def test_worker_on_a_small_gpu_moves_to_a_fast_gpu_that_has_been_free_for_30_s(old):
    lab = Lab(1, worker(old), free="a")
    assert lab.until("start a") == 30
    assert lab.show(worker(old), worker("a1", started=2), seconds=12) == ["withdraw 1"]
    assert lab.run(1) == [f"end {old}"]


@pytest.mark.parametrize(("workers", "orders"), [("a1 c1", []), ("a1 c1 c2", ["start a"]), ("a1 d1", ["start a"])])
def test_worker_stays_on_a_small_apu_if_moving_would_put_all_workers_on_one_node(workers, orders):
    lab = Lab(len(workers.split()), *map(worker, workers.split()), free="a")
    assert (lab.run(40), bool(lab.label(REMARK))) == (orders, bool(orders))


def test_failed_move_to_a_fast_gpu_is_not_retried_for_30_minutes():
    lab = Lab(1, worker("d1"), free="a")
    lab.until("start a")
    lab.fail(1)
    lab.now += FAILURE_EXPIRY_SECONDS - 70
    assert (lab.run(70), lab.label(REMARK)) == ([], None)
    assert lab.run(70) == ["start a"]


@pytest.mark.parametrize(
    "how",
    [
        {"moves_off_small_gpus": False},
        {"stop_first": True},
        {"fast": {"sleeping_service": "chat"}},
        {"supervisors": [supervisor("me", 1, 1, moves=True, leaves_small_gpus=True), supervisor("b", 2, moves=True)]},
    ],
)
def test_worker_that_cannot_leave_a_small_gpu_gets_a_restart_hint_naming_the_free_node(how):
    lab = Lab(1, worker("d1"), free="a", **how)
    assert lab.run(60) == []
    assert lab.label(REMARK).startswith("it runs on the small GPU of d: a faster GPU is free on a")
    assert lab.said("--restart") == 1
    lab.free = ""
    assert (lab.run(6), lab.label(REMARK)) == ([], None)


def test_fast_gpu_stays_free_for_an_idle_service_while_its_supervisor_restarts():
    lab = Lab(1, worker("d1"), free="a", fast={"sleeping_service": "chat"})
    assert lab.run(60) == []
    lab.fast = {}
    assert lab.run(20) == []
    lab.fast = {"sleeping_service": "chat"}
    assert lab.run(60) == []
    lab.fast = {}
    assert 25 <= lab.until("start a") <= 30


@pytest.mark.parametrize(("workers", "own", "sleeper"), [(0, {}, "web"), (1, {}, ""), (0, {"idle_limit_s": 5}, "")])
def test_always_on_service_leaves_a_fast_gpu_free_for_an_idle_on_demand_service(cluster, workers, own, sleeper):
    cluster.add_node("b", way="one_gpu")
    cluster.add_supervisor("a", {"shoal.idle": 60, "count": workers})
    assert (
        CapacityFinder(cluster, own)
        .find_free_nodes(CapacitySearch(9, is_for_move=True, needs_fast_gpu=True))
        .sleeping_service
        == sleeper
    )


@pytest.mark.parametrize("how", [{"moves_off_small_gpus": False}, {"stop_first": True}])
@pytest.mark.parametrize(("kept", "lost"), list(permutations(["a1", "c1", "d1"], 2)))
def test_gpu_speed_does_not_affect_which_actor_survives_a_partition(how, kept, lost):
    replaced = worker(lost), worker(kept, started=9, follows=f"{lost[0]}:1")
    in_minority = worker(lost, follows="minority"), worker(kept, started=9)
    younger = worker(lost, started=9), worker(kept)
    for actors in (replaced, in_minority, younger):
        assert Lab(1, *actors, **how).run(3) == [f"end {lost}"]


@pytest.mark.parametrize("free", ["c", "d", ""])
def test_update_falls_back_to_a_small_gpu_after_waiting_10_s_for_the_fast_gpu(free):
    lab = updating(1, worker("a1"), free=free)
    assert lab.run(4) == ["start None", "end a1"]
    assert lab.starts[0].search.needs_fast_gpu
    lab.vacating, lab.free = ("a",), "c"
    assert lab.show(seconds=100) == []
    lab.vacating = ()
    assert lab.run(9) == []
    assert lab.run(3) == ["withdraw 1", "start c"]


@pytest.mark.parametrize("fast", [{"has_busy_node": False, "in_place_nodes": ()}, {"speed": CPU_SPEED}])
def test_update_uses_a_small_gpu_without_downtime_if_no_fast_gpu_fits(fast):
    assert updating(1, worker("a1"), free="c", fast=fast).run(1) == ["start c"]


def test_update_falls_back_to_a_small_gpu_when_the_launch_on_a_fast_gpu_fails():
    lab = updating(1, worker("a1"), free="c")
    assert lab.run(1) == ["start None"]
    lab.fail(1)
    assert lab.run(5) == ["start c"]


def test_update_still_needs_a_fast_gpu_after_a_launch_failed_in_a_cluster_without_small_gpus():
    lab = updating(1, worker("a1"), free="")
    lab.has_small_gpus = False
    assert (lab.run(1), lab.label("shoal.awaits_fast_gpu")) == (["start None"], None)
    lab.fail(1)
    lab.has_small_gpus, lab.free = True, "c"
    assert lab.run(5) == ["start None", "end a1"]
    assert lab.starts[-1].search.needs_fast_gpu


def test_update_still_needs_a_fast_gpu_when_a_launch_fails_after_the_old_worker_stopped():
    lab = updating(1, worker("a1"), free="c")
    assert lab.run(4) == ["start None", "end a1"]
    lab.vacating = ("a",)
    lab.show()
    lab.fail(1)
    assert lab.run(5) == ["start None"]
    assert lab.starts[-1].search.needs_fast_gpu


@pytest.mark.parametrize(("task", "prefers"), [({"workload_class": "web"}, False), ({"model": {}}, True)])
def test_service_prefers_fast_gpus_only_if_it_names_a_model(cluster, task, prefers):
    assert bool(CapacityFinder(cluster, {"task": task}).gpu_classifier.fast_gpu_requirement) is prefers


def test_update_that_scales_up_uses_a_small_gpu_before_stopping_the_old_worker():
    lab = updating(2, worker("a1"), free="d")
    assert lab.run(5) == ["start d"]
    assert lab.show(worker("a1"), new("d1"), seconds=15) == ["withdraw 1", "start None", "end a1"]


def test_standby_supervisor_does_not_count_workers_stopped_by_an_update_as_failures():
    me = supervisor("me", 1, 1)
    lab = Lab(1, free="ac", supervisors=[me, supervisor("b", 2, 1, revision=1, digest="new", trial=True)])
    for instance in ("a1", "a2"):
        lab.show(worker(instance), seconds=15)
        lab.show()
    lab.supervisors = [me]
    assert lab.run(1) == ["start a"]


def test_standby_supervisor_waits_10_minutes_while_an_update_waits_for_a_fast_gpu():
    acting = updating(1, worker("a1"), free="c")
    acting.run(1)
    waits = supervisor("b", 1, 1, awaits_fast_gpu=acting.label("shoal.awaits_fast_gpu"))
    assert waits.labels["shoal.awaits_fast_gpu"] is True
    assert Lab(1, free="c", supervisors=[waits, supervisor("me", 2, 1)]).until("start c", 700) == 600
