"""What follows a failed load in updates, drains and moves, with a fixed count and on demand."""

import pytest
from shoal.agent.supervision.core.values import CPU_SPEED, GPU_SPEED, FreeNodes
from supervision_scene import NEW, Scene, new, worker

ON_DEMAND = {"idle_seconds": 600}
in_both_modes = pytest.mark.parametrize("mode", [{}, ON_DEMAND], ids=["fixed", "on demand"])
HELD, RUNNING = {"has_requests": True, "has_held_requests": True}, {"has_requests": True}


class ModelScene(Scene):
    """Every node but c has a GPU."""

    def found(self, search, free):
        if fast := {node: node for node in free.names_by_id if node != "c"}:
            return free._replace(names_by_id=fast, speed=GPU_SPEED)
        if search.is_for_move:
            return FreeNodes({}, "no GPU")
        return free._replace(speed=CPU_SPEED, cpu_only_nodes="c") if free.names_by_id else free

    def next_node(self, seconds=100):
        """Returns the node of the next start, or "" if none comes."""
        known, until = len(self.starts), self.now + seconds
        while len(self.starts) == known:
            if self.now > until:
                return ""
            self.run()
        node, within = self.starts[-1].node_id, self.starts[-1].search
        return node or next(
            each for each in self.free if each not in within.excluded_nodes and within.only_node in (None, each)
        )

    def fail_on(self, node):
        self.fail(self.starts[-1].number, node_id=node)

    def fail_on_gpus(self):
        """Returns the nodes of the starts, up to the first on c."""
        nodes = ""
        while (node := self.next_node()) not in ("", "c"):
            self.fail_on(node)
            nodes += node
        return nodes + node


def updating(mode, *old, free="ac"):
    return ModelScene(1, *old, revision=NEW, digest="new", free=free, **mode)


@in_both_modes
@pytest.mark.parametrize("views_before_result", [0, 1, 2])
def test_old_worker_keeps_running_when_the_new_revision_fails_on_its_node(mode, views_before_result):
    scene = updating(mode, old := worker("a1"), free="a")
    scene.next_node()
    for workers in [(old, new("a2", "starting")), (old,)][:views_before_result]:
        scene.show(*workers)
    scene.fail_on("a")
    scene.show(old)
    assert (scene.label("shoal.outdated"), scene.fail_on_gpus()) == (1, "a")
    assert (scene.said("failed twice"), scene.said("is done"), scene.said("stops a1")) == (1, 0, 0)
    assert not scene.said("--on")


@in_both_modes
def test_an_update_is_not_done_merely_because_the_old_worker_has_exited(mode):
    scene = updating(mode, worker("a1"))
    scene.next_node()
    scene.show(seconds=5)
    assert not scene.said("is done")
    scene.show(new("a2"), seconds=11)
    assert scene.said("is done")


@in_both_modes
@pytest.mark.parametrize("labels", [{}, {"on_cpu": "offload"}])
def test_update_that_fails_twice_on_the_gpu_is_rolled_back_without_cpu_fallback(mode, labels):
    scene = updating(mode, worker("a1", **labels))
    assert scene.fail_on_gpus() == "aa"
    assert scene.core.role.is_aborted
    assert scene.warnings[-1].endswith("choose that node with --on")


@in_both_modes
def test_failed_update_is_rolled_back_if_no_gpu_is_left_for_a_retry(mode):
    scene = updating(mode, worker("a1"))
    scene.fail_on(scene.next_node())
    scene.free = "c"
    assert (scene.next_node(), scene.core.role.is_aborted) == ("", True)


@in_both_modes
@pytest.mark.parametrize("old", [[], [worker("a1", on_cpu="cpu")], [worker("c1")]])
def test_new_revision_may_fall_back_to_cpu_if_no_old_worker_runs_on_a_gpu(mode, old):
    assert updating(mode, *old).fail_on_gpus() == "ac"


@in_both_modes
def test_update_that_fits_only_a_cpu_node_is_retried_on_that_node(mode):
    scene = updating(mode, worker("a1"), free="c")
    scene.fail_on(scene.next_node())
    assert scene.next_node() == "c"


@in_both_modes
@pytest.mark.parametrize(("free", "third"), [("ab", "b"), ("a", "a")])
def test_worker_that_crashed_twice_moves_to_another_node_if_one_is_free(mode, free, third):
    scene = ModelScene(1, free=free, is_busy=True, **mode)
    scene.demand = HELD
    for instance in ("a1", "a2"):
        assert scene.next_node() == "a"
        scene.show(worker(instance), seconds=13)
        scene.fail_on("a")
        scene.workers.clear()
    assert scene.next_node() == third


@in_both_modes
@pytest.mark.parametrize(("seconds", "free"), [(1800, "a"), (0, "ad")])
def test_draining_worker_is_not_stopped_while_the_only_free_node_has_a_recent_failure(mode, seconds, free):
    scene = ModelScene(1, free="ab", stop_first=True, **mode)
    scene.demand = HELD
    scene.fail_on(scene.next_node())
    assert scene.next_node() == "b"
    scene.show(worker("b1"), seconds=11)
    scene.free, scene.demand = "a", RUNNING
    assert scene.show(worker("b1", "draining"), seconds=60) == []
    assert scene.said("the latest start has failed on a, which counts for 30m") == 1
    scene.now, scene.free = scene.now + seconds, free
    assert scene.run(5) == ["end b1"]


def on_cpu(*uses, **more):
    """`uses`: the seconds of each request to an on-demand model on the CPU."""
    scene = ModelScene(1, worker("c1", on_cpu="cpu"), free="a", **ON_DEMAND, **more)
    for seconds in uses:
        scene.demand = RUNNING
        scene.run(seconds)
        scene.demand = {}
        scene.run()
    return scene


@pytest.mark.parametrize(("uses", "node"), [([50], ""), ([2, 2], "a"), ([61], "a")])
def test_on_demand_model_moves_from_cpu_to_gpu_only_if_requests_continue(uses, node):
    assert on_cpu(*uses).next_node() == node
    assert on_cpu(*uses, stop_first=True).run(100) == []


def test_service_stays_available_when_moving_its_worker_to_a_gpu_fails():
    scene = on_cpu(2, 2)
    for _ in range(7):
        assert scene.next_node(1810) == "a"
        scene.fail_on("a")
    scene.run()
    assert (scene.label("shoal.phase"), scene.label("shoal.load_failed")) == ("awake", None)
