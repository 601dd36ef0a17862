"""Where the supervisor of an on-demand model tries it after a failed load."""

import pytest
from shoal.agent.protocol.evictions import UNLOAD, Cancellation
from shoal.agent.supervision.core.values import CPU_SPEED, GPU_SPEED, FreeNodes
from shoal.placement.models.load import Speed
from supervision_scene import Scene, worker


class Lab(Scene):
    """The wait queue takes the first fastest node of `nodes`. All arguments are letters of nodes.

    A load evicts a neighbour on the `full` nodes, and joins one on the `shared` nodes. `jobs` hold their nodes.
    """

    def __init__(self, nodes, *, full="", shared="", cpus="", jobs="", is_estimated=True):
        self.nodes, self.full, self.shared, self.cpus, self.jobs = nodes, full, shared, cpus, jobs
        self.is_estimated = is_estimated
        super().__init__(1, idle_seconds=600)

    def _fastest(self, search):
        allowed = [
            node for node in self.nodes if node not in search.excluded_nodes and search.only_node in (None, node)
        ]
        return [node for node in allowed if node not in self.cpus] or allowed

    def found(self, search, _free):
        nodes = self._fastest(search)
        speed = GPU_SPEED if set(nodes) - set(self.cpus) else CPU_SPEED
        names = {node: node for node in nodes if node not in self.full + self.jobs}
        neighbours = dict.fromkeys(self.full + self.shared, frozenset(["other"]))
        return FreeNodes(names, "busy", bool(nodes), speed=speed if self.is_estimated else None, neighbours=neighbours)

    def request(self, loads_on=""):
        """Returns the nodes tried, in capitals where alone, and a final ! for a backoff, or ? for an endless wait."""
        self.demand = {}
        while self.run() or self.label("shoal.phase") == "failed":
            pass
        self.demand, tried, until = {"has_requests": True, "has_held_requests": True}, "", self.now + 100
        while self.label("shoal.phase") != "failed":
            if self.now > until:
                return f"{tried}?"
            if "start None" not in self.run():
                continue
            start = self.starts[-1]
            if not (node := next((each for each in self._fastest(start.search) if each not in self.jobs), "")):
                continue
            alone = {"alone": True} if start.search.needs_exclusive_gpu else {}
            tried += node.upper() if alone else node
            if tried[-1] in loads_on:
                self.show(worker(f"{node}{start.number}", **alone))
                self.demand = {"cancellations": {f"{node}{start.number}": Cancellation("was evicted", UNLOAD)}}
                self.show()
                return tried
            stays = node in self.shared and not alone
            self.fail(start.number, node_id=node, neighbours=frozenset(["other"] if stays else []))
        return f"{tried}!"


def test_speed_enum_bounds_equal_the_cpu_and_gpu_speed_constants():
    assert (min(Speed), max(Speed)) == (CPU_SPEED, GPU_SPEED)


def test_model_loads_first_on_the_node_where_it_last_loaded_successfully():
    lab = Lab("abc")
    assert [lab.request("c"), lab.request("c")] == ["abc", "c"]
    assert lab.label("shoal.load_failed") is None


def test_failed_load_is_retried_first_on_the_node_of_the_last_successful_load():
    lab = Lab("c")
    lab.request("c")
    lab.nodes = "abc"
    assert lab.request("c") == "ac"


def test_one_request_evicts_workers_on_at_most_two_nodes_when_loading_keeps_failing():
    lab = Lab("abcde", full="abcd")
    assert [lab.request() for _ in range(5)] == ["abe!", "c!", "d!", "a!", "b!"]


def test_failed_load_is_retried_on_an_exclusive_gpu_before_falling_back_to_cpu():
    lab = Lab("cab", shared="a", cpus="c")
    assert [lab.request("Ac") for _ in range(3)] == ["abA", "abA", "A"]
    lab = Lab("cab", shared="a", cpus="c")
    assert [lab.request("c"), lab.request("ac")] == ["abAc", "a"]


def test_single_failed_load_on_a_shared_gpu_does_not_make_later_loads_exclusive():
    lab = Lab("a", shared="a")
    assert [lab.request(loads_on) for loads_on in ("A", "aA", "A", "aA")] == ["aA", "a", "aA", "a"]


def failed_twice_on_the_gpu():
    lab = Lab("ac", full="a", cpus="c")
    assert [lab.request("c") for _ in range(3)] == ["ac", "ac", "c"]
    return lab


def test_model_that_failed_twice_on_a_node_evicts_no_worker_there_for_30_minutes():
    lab = failed_twice_on_the_gpu()
    lab.now += 29 * 60
    assert lab.request("ac") == "c"
    lab.now += 60
    assert lab.request("ac") == "a"


@pytest.mark.parametrize("shared", ["", "a"])
def test_model_still_uses_free_capacity_on_a_node_where_its_load_failed_twice(shared):
    lab = failed_twice_on_the_gpu()
    lab.full, lab.shared = "", shared
    assert [lab.request("Ac"), lab.request("ac")] == ["ac", "a"]


@pytest.mark.parametrize(("nodes", "tried"), [("a", "a"), ("ac", "ca")])
def test_model_returns_to_a_node_where_it_failed_twice_when_the_fallback_node_is_unusable(nodes, tried):
    lab = failed_twice_on_the_gpu()
    lab.nodes = nodes
    assert lab.request("a") == tried


def test_failed_model_load_is_retried_on_an_exclusive_gpu_once_per_request():
    lab = Lab("ab", shared="ab")
    assert [lab.request("B"), lab.request("B")] == ["abA!", "B"]
    assert Lab("ab", shared="ab", is_estimated=False).request() == "ab!"


def test_failed_model_load_is_reported_without_waiting_for_a_busy_node():
    lab = Lab("ab", jobs="b")
    assert [lab.request(), lab.request("a")] == ["a!", "a"]


def test_model_waits_behind_a_job_on_the_node_where_it_loaded_before():
    lab = Lab("ab")
    lab.request("b")
    lab.jobs = "b"
    assert (lab.request("b"), lab.label("shoal.phase"), lab.starts[-1].search.only_node) == ("a?", "blocked", "b")


def loading(**labels):
    scene = Scene(1, idle_seconds=600)
    scene.demand = {"has_requests": True, "has_held_requests": True}
    scene.until("start None")
    scene.show(worker("a1", "starting", **labels))
    return scene


def test_failed_load_is_reported_and_not_retried_after_the_client_has_left():
    scene = loading()
    scene.demand = {}
    scene.fail(1)
    assert (scene.show(seconds=60), scene.label("shoal.load_failed")) == ([], True)


def test_late_failure_of_an_earlier_launch_does_not_affect_the_next_worker():
    scene = loading()
    scene.show()
    scene.until("start None")
    scene.show(worker("a2", "starting"))
    scene.fail(1, node_id="a")
    assert scene.run(60) == []


@pytest.mark.parametrize("is_result_first", [True, False])
def test_misconfigured_command_counts_as_one_failure_and_is_not_retried_on_another_node(is_result_first):
    scene = loading(mistake="loopback", advice="listens only on loopback")
    scene.demand["cancellations"] = {"a1": Cancellation("was evicted", UNLOAD)}
    if not is_result_first:
        scene.show()
    scene.fail(1, node_id="a")
    assert scene.show(seconds=5) == []
    assert scene.label("shoal.phase_text") == "its load has failed, so it backs off for 10s"


@pytest.mark.parametrize(
    ("stop", "is_failure"),
    [(Cancellation("made way for chat of ann", UNLOAD), True), (Cancellation("was cancelled"), False)],
)
def test_eviction_of_a_misconfigured_worker_counts_as_a_failed_model_load(stop, is_failure):
    scene = loading(advice="listens only on loopback")
    scene.demand["cancellations"] = {"a1": stop}
    scene.show()
    assert (scene.label("shoal.phase") == "failed") is is_failure
