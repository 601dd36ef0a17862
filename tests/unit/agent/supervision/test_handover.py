"""Starts that hand their claim to an actor, which publishes nothing while it loads. In virtual time."""

import math

from shoal.agent.client.start_claims import record_claims_for_supervisor
from shoal.agent.errors import TryAgain

FAILED = "ended before a worker appeared"


def hand_over(cluster, claim_id, node, seconds):
    cluster.holding[claim_id] = node, cluster.clock.now + seconds
    record_claims_for_supervisor([{"claim_id": claim_id, "node_id": f"id-{node}", "name": node}], is_handover=True)


def test_actor_launch_is_retried_with_backoff_after_all_its_claims_end(cluster, clock):
    def start(node, **_):
        times.append(clock.now)
        hand_over(cluster, "short", node, 1)
        hand_over(cluster, "long", node, 20)

    times = []
    with cluster.supervise(start=start, node="a"):
        clock.sleep(75)
    assert [int(each - times[0]) for each in times] == [0, 21, 43, 67]
    assert cluster.await_line(FAILED).startswith("warning: the start on a has failed: the claim on a")


def test_actor_launch_does_not_count_as_failed_while_its_node_is_unresponsive(cluster, clock):
    cluster.errors["call claims"] = TryAgain("a does not answer")
    with cluster.supervise(start=lambda node, **_: hand_over(cluster, "c", node, 1)):
        clock.sleep(60)
        assert not any(FAILED in line for line in cluster.lines)
        cluster.errors.clear()
        cluster.await_line(FAILED, 2)


def test_failed_actor_launch_is_retried_although_a_later_launch_on_its_node_succeeded(cluster, clock):
    def start(node, **_):
        claim_id, seconds = next(claims)
        hand_over(cluster, claim_id, node, seconds)
        if seconds == math.inf:
            cluster.add_worker(node)

    claims, cluster.nodes["a"].slots = iter([("doomed", 20), ("a1", math.inf), ("a2", math.inf)]), 9
    with cluster.supervise(2, start=start, node="a") as supervisor:
        assert len(supervisor.wait(30)) == 2


def test_update_without_worker_overlap_succeeds_when_the_new_actor_loads_for_two_minutes(cluster):
    def start(node, labels, **_):
        hand_over(cluster, "a2", node, math.inf)
        cluster.after(120, lambda: cluster.add_worker(node, labels=labels))

    cluster.add_worker("a")
    with cluster.supervise(start=start, version=2, update=True, stop_first=True) as supervisor:
        assert [worker.instance for worker in supervisor.wait(150)] == ["a2"]


def test_loading_actor_is_not_started_twice_when_another_worker_appears_and_exits(cluster, clock):
    with cluster.supervise(start=lambda node, **_: hand_over(cluster, "a1", node, math.inf)):
        clock.sleep(5)
        other = cluster.add_worker("b")
        clock.sleep(1)
        cluster.remove(other)
        clock.sleep(20)
    assert sum("starts a worker" in line for line in cluster.lines) == 1


def test_queued_actor_launch_is_not_repeated_once_it_holds_a_claim(cluster, clock):
    def start(node, **_):
        nodes.append(node)
        clock.sleep(5)
        hand_over(cluster, "a1", "a", math.inf)

    nodes, cluster.holding = [], {f"job{at}": (node, 5) for at, node in enumerate("aabb")}
    with cluster.supervise(start=start):
        clock.sleep(30)
    assert nodes == [None]
