"""A planner returns what to do with a search result, and changes nothing."""

import pytest
from shoal.agent.supervision.core.events import ActionOutbox
from shoal.agent.supervision.core.node_failures import NodeFailureTracker
from shoal.agent.supervision.core.node_order import WorkerDistribution
from shoal.agent.supervision.core.plan_values import (
    LogIfChanged,
    PendingStarts,
    QueueStart,
    ReplaceInPlace,
    SearchOutcome,
    StartOnNode,
    UpdateProgress,
)
from shoal.agent.supervision.core.planners import plan_on_demand, plan_starts, plan_stop_first
from shoal.agent.supervision.core.roles import SupervisorRole
from shoal.agent.supervision.core.values import CapacitySearch, FreeNodes, Revision, ServiceSpec, StopCause
from shoal.agent.supervision.core.worker_sets import ObservedWorker, WorkerSets
from supervision_scene import NEW, worker

OLD = ObservedWorker(worker("a1"), Revision(0, "old"), state_since=0.0, is_serving=True)
FREE = FreeNodes({"b": "B", "c": "C"})


def outcome(free, *, count=1, outdated=()):
    service = ServiceSpec("w", count, "new")
    return SearchOutcome(
        search=CapacitySearch(),
        free=free,
        unchanged_s=5.0,
        service=service,
        role=SupervisorRole("me", service, NEW, ActionOutbox()),
        sets=WorkerSets([], [], [], list(outdated), []),
        planned_distribution=WorkerDistribution([], {}),
        missing_count=count,
        startable_count=count,
        actors_in_grace=0,
        pending_starts=PendingStarts(0, (), has_queued_start=False, may_queue_start=True),
        failures=NodeFailureTracker(count).snapshot(0.0),
        is_updating=bool(outdated),
        update=UpdateProgress(is_ready_for_next_worker=True, is_awaiting_replacement=False, blocking_node_names=""),
    )


@pytest.mark.parametrize(
    ("planner", "given", "expected"),
    [
        (plan_starts, outcome(FREE, count=2), [StartOnNode("b", "B"), StartOnNode("c", "C")]),
        (plan_starts, outcome(FreeNodes({}, has_busy_node=True)), [QueueStart(CapacitySearch())]),
        (
            plan_starts,
            outcome(FreeNodes({}, in_place_nodes=["a"]), outdated=[OLD]),
            [ReplaceInPlace(OLD, StopCause.FREES_CAPACITY)],
        ),
        (plan_stop_first, outcome(FREE, outdated=[OLD]), [ReplaceInPlace(OLD, StopCause.BEFORE_UPDATE)]),
        (plan_stop_first, outcome(FreeNodes({}), outdated=[OLD]), []),
        (plan_on_demand, outcome(FREE), [QueueStart(CapacitySearch())]),
    ],
)
def test_planner_returns_the_same_actions_each_time_for_one_search_result(planner, given, expected):
    actions = planner(given)
    assert [action for action in actions if isinstance(action, StartOnNode | QueueStart | ReplaceInPlace)] == expected
    assert planner(given) == actions
    assert given.planned_distribution.crowding_key("b") == (0, 0, 0)
    assert OLD.stop_sent_at is None


def test_update_stops_the_worker_that_makes_room_and_not_its_neighbour():
    pair = [OLD, ObservedWorker(worker("a2"), Revision(0, "old"), state_since=0.0, is_serving=True)]
    for small, large in (pair, pair[::-1]):
        free = FreeNodes({}, in_place_nodes=["a"], too_small_claims={small.worker.claim_id})
        assert plan_starts(outcome(free, count=2, outdated=pair)) == [ReplaceInPlace(large, StopCause.FREES_CAPACITY)]


def test_update_publishes_why_it_waits_if_no_stop_would_make_room():
    free = FreeNodes({}, "a is busy", too_small_claims={OLD.worker.claim_id})
    (action,) = plan_starts(outcome(free, outdated=[OLD]))
    assert isinstance(action, LogIfChanged)
    assert action.event.failure == "the update is waiting for more capacity than an old worker would free: a is busy"
