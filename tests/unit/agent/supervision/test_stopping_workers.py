"""A supervisor whose actors keep their claims for a grace period, in virtual time."""

import pytest
from shoal.agent import NotReserved
from shoal.agent.errors import BadArgument


@pytest.fixture
def full(cluster):
    """Has capacity for one worker, which needs 17 s to stop."""
    for node in cluster.nodes.values():
        node.slots = int(node.name == "a")
    cluster.drain_seconds, cluster.stop_reason = 17, "was cancelled"
    return cluster


def test_grace_period_is_passed_to_the_launch_callback_but_not_to_the_capacity_search(cluster):
    with cluster.supervise(gpus=1, grace="1m") as supervisor:
        supervisor.wait()
    assert cluster.starts[0]["grace"] == "1m"
    assert not any("grace" in asked for asked in cluster.arguments_of("call explain"))


def test_supervise_rejects_a_negative_grace_period(cluster):
    with pytest.raises(BadArgument, match="argument grace: "), cluster.supervise(grace=-1):
        pass


def test_cancelled_actor_is_replaced_on_the_same_node_once_it_has_stopped(full, clock):
    with full.supervise() as supervisor:
        supervisor.wait()
        clock.sleep(11)
        full.call("cancel", {"claim_id": "a1", "node": "id-a"})
        clock.sleep(16.9)
        assert full.instances() == []
        clock.sleep(0.5)
        assert full.instances() == ["a2"]
    assert [start["node"] for start in full.starts] == ["a", "a"]
    assert not any("warning" in line for line in full.lines)


def test_update_does_not_queue_a_replacement_while_the_old_worker_is_still_stopping(full):
    def start(node, **more):
        if node is None:
            assert not full.holding, "it is called without a node during the stop"
            raise NotReserved("all nodes are busy")
        full.start(node=node, **more)

    full.drain_seconds = 100
    with full.supervise(version=1) as supervisor:
        supervisor.wait()
    with full.supervise(version=2, update=True, start=start) as supervisor:
        assert [worker.instance for worker in supervisor.wait(200)] == ["a2"]
    assert not any("during the stop" in line for line in full.lines)


def test_replacement_for_a_cancelled_job_joins_the_wait_queue_at_once(full, clock):
    full.stop_reason = None
    with full.supervise() as supervisor:
        supervisor.wait()
        clock.sleep(11)
        full.call("cancel", {"claim_id": "a1", "node": "id-a"})
        clock.sleep(1)
    assert [start["node"] for start in full.starts] == ["a", None]
