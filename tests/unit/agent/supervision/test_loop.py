"""What the loop adds to the agent's view before the decisions see it, in virtual time."""

import pytest
from shoal.agent.errors import Unreachable
from shoal.agent.supervision.core.reconciler import Reconciler
from shoal.agent.supervision.gpu_classes import GpuClassifier
from shoal.capabilities import DeviceGroup, NodeCapabilities


@pytest.fixture
def graphics_only(cluster, monkeypatch):
    """The node a has integrated graphics. The node b has a card, which is taken until the test gives it a slot."""
    fast = GpuClassifier(cluster, {"gpus": 1}).fast_gpu_requirement
    find = cluster.find

    def find_with_gpus(requirement, *, labels):
        return find(requirement.replace(fast, 'node.name="b"'), labels=labels)

    monkeypatch.setattr(cluster, "find", find_with_gpus)
    graphics = NodeCapabilities({}, [DeviceGroup(kind="gpu", vendor="intel", unified=True)])
    card = NodeCapabilities({}, [DeviceGroup(kind="gpu", vendor="nvidia")])
    cluster.add_node("a", way="one_gpu", capabilities=graphics)
    cluster.add_node("b", way="one_gpu", capabilities=card, slots=0)
    return cluster


@pytest.mark.parametrize(("how", "instances"), [({"command": ["serve"]}, ["b1"]), ({}, ["a1"])], ids=["job", "actor"])
def test_job_worker_moves_from_a_small_gpu_to_a_free_fast_gpu_but_an_actor_stays(graphics_only, clock, how, instances):
    with graphics_only.supervise(gpus=1, **how) as supervisor:
        assert [worker.instance for worker in supervisor.wait(5)] == ["a1"]
        graphics_only.nodes["b"].slots = 1
        clock.sleep(100)
    graphics_only.await_line("faster GPU")
    assert graphics_only.instances() == instances


def test_service_without_gpus_does_not_advertise_moving_to_faster_gpus(cluster):
    with cluster.supervise(command=["serve"]) as supervisor:
        supervisor.wait(5)
        assert "shoal.leaves_small_gpus" not in cluster.supervisors[-1].labels


def test_new_supervisor_waits_briefly_before_its_first_start_and_does_not_poll_when_idle(cluster, clock):
    with cluster.supervise() as supervisor:
        supervisor.wait()
        assert (cluster.times[cluster.lines.index("starts a worker on a (0 of 1 running)")], clock.now) == (0.5, 1.5)
        clock.sleep(10.1)
        cluster.asked.clear()
        clock.sleep(59)
        assert cluster.arguments_of("workers") == []


@pytest.fixture
def stops(clock, monkeypatch):
    """By time, each change of the view's `vacating` and `stopping`."""
    changes = [(0, set(), 0)]
    observe = Reconciler.reconcile

    def observe_and_record(self, view, *more):
        if (set(view.vacating_nodes), view.actors_in_grace) != changes[-1][1:]:
            changes.append((clock.now, set(view.vacating_nodes), view.actors_in_grace))
        return observe(self, view, *more)

    monkeypatch.setattr(Reconciler, "reconcile", observe_and_record)
    return changes


def after_the_first(stops):
    """Returns the changes, with their whole seconds since the first one."""
    return [(round(at - stops[1][0]), vacating, stopping) for at, vacating, stopping in stops[1:]]


@pytest.mark.parametrize(("reason", "in_grace"), [("was cancelled", 1), (None, 0)], ids=["actor", "job"])
def test_a_stopped_worker_holds_its_capacity_until_its_claim_ends(cluster, clock, stops, reason, in_grace):
    cluster.drain_seconds, cluster.stop_reason = 17, reason
    for _ in range(2):
        cluster.add_worker("a")
    with cluster.supervise():
        clock.sleep(30)
    by_second = {at: state for at, *state in after_the_first(stops)}
    assert by_second == {0: [{"id-a"}, in_grace], 17: [set(), 0]}


def test_actor_cancelled_by_a_user_counts_as_stopping_until_its_grace_period_ends(cluster, clock, stops):
    cluster.drain_seconds, cluster.stop_reason = 17, "was cancelled"
    cluster.add_worker("a")
    with cluster.supervise():
        clock.sleep(15)
        cluster.call("cancel", {"claim_id": "a1", "node": "id-a"})
        clock.sleep(30)
    assert after_the_first(stops) == [(0, set(), 1), (17, set(), 0)]


def test_supervisor_does_not_wait_for_the_claim_of_a_worker_on_a_dead_node(cluster, clock, stops):
    cluster.add_worker("b")
    with cluster.supervise():
        clock.sleep(15)
        cluster.nodes["b"].state = "dead"
        cluster.remove("b1")
        clock.sleep(5)
    assert (after_the_first(stops), cluster.arguments_of("call claims")) == ([], [])


@pytest.mark.parametrize("call", ["call cancel", "call claims"])
def test_stopped_worker_on_an_unreachable_node_is_not_counted_as_holding_capacity(cluster, clock, stops, call):
    cluster.drain_seconds, cluster.errors[call] = 100, Unreachable("away")
    for _ in range(2):
        cluster.add_worker("a")
    with cluster.supervise():
        cluster.await_line("stops a2")
        clock.sleep(1)
        assert stops[-1][1:] == (set(), 0)


@pytest.fixture
def on_demand(cluster):
    cluster.version = "0.8.0"
    return lambda **options: cluster.supervise(None, command=["serve"], idle="90s", **options)


@pytest.mark.parametrize(("port", "vacating"), [({"port": 8000}, {"id-a"}), ({}, set())])
def test_an_evicted_worker_keeps_a_fixed_port_while_it_drains(cluster, clock, stops, on_demand, port, vacating):
    cluster.drain_seconds = 17
    cluster.add_worker("a")
    with on_demand(**port):
        clock.sleep(15)
        cluster.call("cancel", {"claim_id": "a1", "node": "id-a"})
        clock.sleep(16)
        assert stops[-1][1] == vacating
        clock.sleep(2)
        assert stops[-1][1] == set()


def test_the_warnings_of_an_on_demand_service_are_logged_once(cluster, clock, on_demand):
    with on_demand():
        clock.sleep(200)
    assert sum("add --health PATH" in line for line in cluster.lines) == 1


def test_service_scaled_to_zero_stops_searching_once_a_suitable_node_is_found(cluster, clock, on_demand):
    with on_demand():
        clock.sleep(1)
        cluster.asked.clear()
        clock.sleep(200)
        assert cluster.arguments_of("call explain") == []


def test_on_demand_service_is_marked_as_failing_when_no_node_is_suitable(cluster, clock, on_demand):
    for node in cluster.nodes.values():
        node.slots = 0
    cluster.errors["call claims"] = Unreachable("away")
    with on_demand(restart=True):
        assert "shoal.load_failed" not in cluster.supervisors[-1].labels
        cluster.await_line("could not start a worker now", 2)
        assert clock.wait(lambda: "shoal.load_failed" in cluster.supervisors[-1].labels, 1)


def test_model_that_fails_to_load_beside_another_model_is_retried_alone(cluster, clock, on_demand, monkeypatch):
    def fail_on_a(job):
        job.task |= {"attempt": 1, "node": "a", "logs": [{"node_id": "id-a"}]}
        job.end("exit code 3")

    del cluster.nodes["b"]
    cluster.add_worker("a", labels={"shoal.idle": 60}, name="chat")
    cluster.on_job, cluster.errors["call claims"] = fail_on_a, Unreachable("away")
    monkeypatch.setattr("shoal.agent.supervision.capacity.CapacityFinder.estimate_model_speed", lambda *_: 2)
    with on_demand(restart=True):
        assert clock.wait(lambda: len(cluster.jobs) >= 2, 5)
    assert [job.batch.spec.terms.labels.get("shoal.alone") for job in cluster.jobs[:2]] == [None, True]
