"""The rules of supervision, one by one. `tests/sim` runs them together under faults."""

from itertools import pairwise, permutations

import pytest
from shoal.agent.supervision.core.roles import revision_for_update
from shoal.agent.supervision.core.start_origins import StartOrigins
from shoal.agent.supervision.core.values import (
    NodeUnavailability,
    Revision,
    ServiceSpec,
    ServiceView,
    StartFailure,
    WorkerClaim,
)
from supervision_scene import NEW, Scene, new, sick, supervisor, worker


def test_supervisor_launches_new_workers_on_the_nodes_with_the_fewest_workers():
    scene = Scene(3, worker("a1"))
    assert scene.run(60) == ["start b", "start c"]
    assert scene.said("starts a worker on b (1 of 3 running)")


def test_supervisor_launches_one_worker_at_a_time_on_each_node():
    scene = Scene(4, free="ab")
    assert scene.run() == ["start a", "start b"]
    scene.workers = [worker("b1", "starting")]
    assert scene.run(1) == ["withdraw 2", "start b"]
    scene.workers += [worker("b2", "starting")]
    assert scene.run() == ["withdraw 3"], "b has room, but it is the turn of a"


def test_healthy_workers_on_the_same_node_are_not_rebalanced():
    assert Scene(2, worker("a1"), worker("a2")).run(100) == []


@pytest.mark.parametrize("lived", [1, 60])
def test_exited_worker_is_replaced_at_once_on_the_same_node(lived):
    scene = Scene(2, worker("a1"), worker("b1"), free="ab")
    scene.run(lived)
    del scene.workers[0]
    assert scene.run() == ["start a"]


def test_suspect_worker_is_replaced_only_after_its_node_is_declared_dead():
    scene = Scene(2, worker("a1"), worker("b1"), free="bc")
    scene.run()
    scene.workers[0] = worker("a1", "suspect")
    assert scene.run(700) == []
    scene.workers, scene.closed = scene.workers[1:], {"a": NodeUnavailability.DEAD}
    assert scene.run() == ["start c"]
    assert scene.said("a1 on a is gone: its node is dead")


def test_draining_worker_is_stopped_2_s_after_its_replacement_is_ready():
    scene = Scene(2, worker("a1", "draining"), worker("b1"), free="bc")
    assert scene.run() == ["start c"]
    scene.workers.append(worker("c1", "starting"))
    assert scene.run(100) == ["withdraw 1"]
    scene.workers[-1] = worker("c1")
    assert scene.run(2) == []
    assert scene.run() == ["end a1"]


def test_draining_worker_keeps_running_when_no_node_can_take_its_replacement():
    scene = Scene(1, worker("a1", "draining"), free="")
    assert scene.run(100) == []
    assert scene.said("has room for only 0 of 1 worker: no GPU is free; so a1 on a must run on") == 1


def test_failed_worker_launch_is_retried_on_another_node_at_once():
    scene = Scene(1, free="ab")
    assert scene.run() == ["start a"]
    scene.told(scene.core.handle_start_failure(1, StartFailure("no such file"), scene.now))
    assert scene.run() == ["start b"]
    assert scene.said("the start on a has failed: no such file")


def test_backoff_of_a_failing_node_doubles_up_to_a_minute():
    scene, times = Scene(1, free="a"), []
    while len(times) < 10:
        if scene.run():
            times.append(scene.now)
            scene.core.handle_start_failure(len(times), StartFailure("exit code 1"), scene.now)
    assert [int(later - earlier) for earlier, later in pairwise(times)] == [1, 2, 4, 8, 16, 32, 60, 60, 60]


def test_worker_that_crashes_soon_after_each_start_is_restarted_with_backoff():
    scene, starts = Scene(1, free="a"), 0
    while scene.now < 120:
        if "start a" in scene.run():
            starts += 1
            scene.workers = [worker(f"a{starts}")]
            scene.run(1)
            scene.workers = []
    assert 5 < starts < 10


def test_worker_that_is_not_ready_in_time_is_replaced_on_another_node():
    scene = Scene(1, worker("a1", "starting"), start_timeout_s=20)
    assert scene.run(20) == []
    assert scene.run(0.5) == ["end a1", "start b"]


def test_worker_launch_that_times_out_is_retried_on_another_node():
    scene = Scene(1, start_timeout_s=20)
    assert scene.run(30) == ["start a", "withdraw 1", "start b"]


def test_worker_launch_is_retried_elsewhere_at_once_when_its_node_dies():
    scene = Scene(1)
    scene.run()
    assert scene.core.nodes_with_launching_or_lost_worker([]) == {"a"}
    scene.closed, scene.free = {"a": NodeUnavailability.DEAD}, "b"
    assert scene.run() == ["withdraw 1", "start b"]


def test_supervisor_queues_one_worker_launch_at_a_time_on_a_full_cluster():
    scene = Scene(2, free="", is_busy=True)
    assert scene.run(1000) == ["start None"]
    assert scene.said("has room for only 0 of 2") == 1
    scene.workers = [worker("a1", "starting")]
    assert scene.run() == ["withdraw 1", "start None"]
    scene.workers.append(worker("b1"))
    assert scene.run() == ["withdraw 2"]


def test_replacement_launch_is_cancelled_when_the_lost_worker_returns():
    scene = Scene(1)
    scene.run()
    scene.workers = [worker("z1")]
    assert scene.run() == ["withdraw 1"]
    assert scene.said("cancels the start on a: it is no longer needed")


def test_standby_supervisor_becomes_active_when_the_active_supervisor_is_gone():
    me = supervisor("me", 2)
    scene = Scene(3, worker("a1"), worker("b1"), supervisors=[me, supervisor("z", 1)])
    assert scene.run(5) == []
    scene.supervisors = [me]
    assert scene.run() == ["start c"]
    assert scene.said("stands by: the supervisor on z is active") == scene.said("the active supervisor is gone") == 1


def test_standby_supervisor_launches_a_worker_after_30_s_with_too_few_workers():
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
def test_standby_supervisor_defers_to_the_worker_count_of_the_active_supervisor(count):
    supervisors = [supervisor("me", 2, count), supervisor("z", 1, 2)]
    scene = Scene(count, worker("a1"), worker("b1"), supervisors=supervisors)
    assert scene.run(200) == []
    assert scene.said(f"its count of 2 applies instead of {count}") == 1


def test_choice_of_surplus_workers_to_stop_does_not_depend_on_list_order():
    workers = [
        worker("d1", "starting", started=0),
        worker("a2", started=2),
        worker("b1", started=10),
        worker("c1", started=9),
        worker("a1", started=1),
    ]
    for number, shuffled in enumerate(permutations(workers)):
        count = 1 + number % 4
        assert set(Scene(count, *shuffled).run(3)) == {f"end {each.instance}" for each in workers[:-count]}
    assert Scene(1, worker("b1"), worker("a1")).run(3) == ["end b1"]
    assert Scene(1, worker("a2"), worker("a1")).run(3) == ["end a2"]


def test_scale_down_first_stops_an_actor_that_returned_after_being_replaced():
    others = worker("a1", started=1), worker("a2", started=2), worker("c2", started=8)
    returned, successor = worker("c1", started=3), worker("b1", started=9, follows="d:7 c:3")
    for shuffled in permutations([*others, returned, successor]):
        assert Scene(4, *shuffled).run(3) == ["end c1"]


def test_old_actor_is_kept_unless_a_ready_actor_names_it_as_its_predecessor():
    assert Scene(1, worker("c1"), worker("b1", "starting", started=9, follows="c:1")).run(3) == ["end b1"]
    for stamp in ("c", "c:", "c:x", 7, True):
        assert Scene(1, worker("c1"), worker("b1", started=9, follows=stamp)).run(3) == ["end b1"]


def test_scale_down_stops_replaced_actors_before_actors_from_a_minority_partition():
    assert Scene(1, worker("c1", follows="minority"), worker("b1", started=9)).run(3) == ["end c1"]
    old, successor = worker("a1", started=2, follows="minority"), worker("a2", started=9, follows="c:1")
    assert Scene(2, old, successor, worker("c1")).run(3) == ["end c1"]
    assert Scene(2, old, successor, worker("d1", started=5, follows="minority")).run(3) == ["end d1"]


def test_supervisor_stops_no_worker_while_any_worker_is_suspect():
    scene = Scene(1, worker("a1"), worker("b1"), worker("c1", "suspect"), worker("d1", "draining"))
    assert scene.run(100) == []
    scene.workers[2] = worker("c1")
    assert sorted(scene.run(3)) == ["end b1", "end c1", "end d1"]


def test_stop_request_is_repeated_for_a_worker_that_keeps_running():
    scene = Scene(1, worker("a1"), worker("b1"))
    assert scene.run(15) == ["end b1", "end b1"]


def test_worker_that_missed_its_stop_request_is_kept_when_it_is_needed_again():
    scene = Scene(1, worker("a1"), worker("b1"), free="")
    assert scene.run(3) == ["end b1"]
    del scene.workers[0]
    assert scene.run(60) == []
    assert scene.core.ready_workers(scene.now) == (worker("b1"),)


def test_pending_worker_launches_are_not_cancelled_while_the_agent_is_unreachable():
    scene = Scene(1)
    scene.run()
    assert scene.told(scene.core.handle_view_unavailable("no agent")) == scene.run(5) == []


def test_isolated_standby_supervisor_runs_local_workers_until_the_partition_heals():
    scene = Scene(1, worker("b1", "suspect"), free="ca", supervisors=[supervisor("a", 2, 1), supervisor("b", 1, 1)])
    scene.supervisors[0] = scene.supervisors[0]._replace(instance="me")
    scene.isolated_on = "a"
    assert scene.run(10) == []
    assert scene.run() == ["start a"]
    scene.workers += [worker("a1", started=2), worker("a2", started=3)]
    assert scene.run(100) == ["withdraw 1"]
    scene.isolated_on, scene.workers[0], scene.supervisors = None, worker("b1"), ()
    assert scene.run(3) == ["end a1", "end a2"]


def test_unresponsive_worker_is_stopped_only_after_its_replacement_is_ready():
    assert Scene(1, sick("a1", "silent"), free="", is_busy=True, start_timeout_s=30).run(100) == []
    scene = Scene(1, sick("a1", "silent"))
    assert scene.run(20) == []
    assert scene.run() == ["start b"]
    scene.workers.append(worker("b1", "starting"))
    assert scene.run(60) == ["withdraw 1"]
    scene.workers[1] = worker("b1")
    assert scene.run(3) == ["end a1"]


def test_overdue_unhealthy_workers_are_stopped_one_at_a_time_when_no_worker_is_ready():
    scene = Scene(3, *(sick(each, "overdue") for each in ("a1", "b1", "c1")), free="", start_timeout_s=100)
    assert scene.run(5) == ["end c1"]
    del scene.workers[2]
    assert scene.run(90) == []
    assert scene.run(10) == ["end b1"]


@pytest.mark.parametrize("trouble", ["gpu", "time"])
def test_worker_with_a_gpu_fault_or_near_its_time_limit_runs_until_its_replacement_is_ready(trouble):
    scene = Scene(2, worker("a1", trouble=trouble), worker("b1", trouble=trouble), free="c")
    assert scene.run() == ["start c"]
    scene.workers, scene.free = [*scene.workers, worker("c1", "starting")], ""
    assert scene.run(100) == ["withdraw 1"]
    scene.workers[2] = worker("c1")
    assert scene.run(5) == ["end b1"]


def test_node_whose_workers_repeatedly_exit_early_is_deprioritized_despite_spread():
    scene, starts = Scene(2, free="ab"), []
    for number in range(2):
        scene.workers = [worker(f"a{number}"), worker("b1")]
        scene.run(12)
        del scene.workers[0]
        starts += scene.run()
    assert starts == ["start a", "start b"]


def test_service_with_a_fixed_port_skips_nodes_that_already_have_a_worker():
    scene = Scene(3, worker("a1"), free="abc", one_per_node=True)
    scene.vacating = ["c"]
    assert scene.run(60) == ["start b"]


@pytest.mark.parametrize("has_port", [False, True])
def test_no_capacity_warning_mentions_the_fixed_port_of_the_service(has_port):
    scene = Scene(2, worker("a1"), free="", one_per_node=has_port)
    scene.run(60)
    assert (scene.said("has room for only 1 of 2"), scene.said("with a fixed port")) == (1, has_port)


def test_update_stops_an_old_worker_only_after_the_new_worker_is_stable():
    scene = Scene(2, worker("a1"), worker("b1"), free="c", revision=NEW)
    assert scene.run(5) == ["start c"]
    scene.workers.append(new("c1"))
    assert scene.run(10) == ["withdraw 1"]
    assert scene.run(3) == ["end b1", "start c"]
    assert scene.said("revision 1 is healthy") == 1


def test_update_is_aborted_if_no_new_worker_replaces_the_stopped_old_worker():
    scene = Scene(2, worker("a1"), worker("b1"), free="", is_busy=True, revision=NEW)
    assert scene.run(5) == ["start None", "end b1"]
    scene.workers, scene.vacating = [worker("a1")], ["b"]
    assert scene.run(300) == []
    scene.vacating = ()
    assert scene.run(300) == ["withdraw 1"]
    assert scene.said("revision 1 has failed") == 1


def test_update_does_not_stop_the_last_worker_if_the_new_command_fits_no_node():
    scene = Scene(1, worker("a1"), free="", revision=NEW)
    assert scene.run(300) == []
    scene.is_busy = True
    assert "end a1" in scene.run(2)
    assert scene.said("the update is waiting for free capacity") == scene.said("callers will wait") == 1


def test_update_does_not_repeat_configuration_warnings_of_the_outdated_workers():
    stuck = [worker(each, "starting", advice="listens only on loopback") for each in ("a1", "b1")]
    same, corrected = Scene(2, *stuck), Scene(1, *stuck, revision=NEW)
    same.run(5)
    corrected.run(5)
    assert (same.said("loopback"), corrected.said("loopback")) == (2, 0)
    assert corrected.said("it is outdated and not ready") == 1


def test_update_with_an_unchanged_command_replaces_workers_only_with_restart():
    view, service = ServiceView([new("a1")]), ServiceSpec("w", 1, "new")
    assert Scene(1, new("a1"), revision=revision_for_update(service, view, restart=False)).run(60) == []
    assert Scene(1, new("a1"), revision=revision_for_update(service, view, restart=True)).run(60) == ["start a"]


def test_update_with_an_unchanged_command_and_count_keeps_the_revision_number():
    view = ServiceView([], [supervisor("a", 1, revision=4, digest="x")])
    assert revision_for_update(ServiceSpec("w", 3, "x"), view, restart=False) == Revision(4, "x")
    assert revision_for_update(ServiceSpec("w", 2, "x"), view, restart=False).number == 5
    view = ServiceView([], [supervisor("a", 1, revision=4, digest="x", given_up="5:y")])
    assert revision_for_update(ServiceSpec("w", 3, "y"), view, restart=False) == Revision(6, "y", is_canary=True)


def test_changed_command_without_the_update_flag_only_logs_a_warning():
    scene = Scene(1, worker("a1", revision=0, digest="old"), digest="new")
    assert scene.run(60) == []
    assert scene.said("add --update") == 1


def test_supervisor_with_an_old_command_starts_no_worker_even_if_no_other_supervisor_is_left():
    others = [supervisor("me", 1), supervisor("z", 2, 2, revision=1, digest="new")]
    scene = Scene(3, new("a1"), supervisors=others, digest="old")
    assert scene.run(100) == []
    scene.supervisors = others[:1]
    assert (scene.run(5), scene.said("so it starts no workers")) == ([], 1)
    scene.workers += [worker("b1"), new("c1"), new("d1")]
    assert set(scene.run(60)) == {"end b1"}, "the count of the update holds"


@pytest.mark.parametrize(("failing", "ends"), [("a", []), ("d", ["end b1"])])
def test_update_keeps_the_remaining_old_workers_while_new_workers_keep_failing(failing, ends):
    old = worker("a1", started=2), worker("b1")
    scene = Scene(2, *old, new("c1"), free=failing, is_busy=True, revision=NEW, digest="new")
    assert "end a1" in scene.run(13)
    orders = []
    for number in range(2, 6):
        scene.workers = [worker("b1"), new("c1"), new(f"{failing}{number}", "starting")]
        orders += scene.run(1)
        scene.workers.pop()
        orders += scene.run(5)
    assert sorted({order for order in orders if order.startswith("end")}) == ends
    assert scene.said("new workers fail on a, so the remaining old workers keep running") == (not ends)


def test_update_is_done_only_after_its_last_worker_is_stable():
    scene = Scene(2, new("a1"), worker("b1"), free="", is_busy=True, revision=NEW, digest="new")
    assert "end b1" in scene.run(15)
    scene.workers[1] = new("b2")
    scene.run(5)
    assert scene.core.is_updating(scene.now)
    scene.run(6)
    assert (scene.core.is_updating(scene.now), scene.said("is done")) == (False, 1)


def test_log_distinguishes_the_first_connection_to_the_cluster_from_a_reconnection():
    scene = Scene(1, worker("a1"))
    for _ in range(2):
        scene.core.handle_view_unavailable("no agent")
        scene.run(5)
    assert [line for line in scene.lines if "sees" in line] == ["sees the cluster now", "sees the cluster again"]


@pytest.mark.parametrize(("earlier", "outdated"), [([], None), ([worker("a1")], 0)])
def test_new_revision_publishes_the_outdated_label_only_if_it_replaces_a_worker(earlier, outdated):
    scene = Scene(1, *earlier, free="", is_busy=True, revision=NEW)
    scene.run(5)
    scene.workers = [new("a2")]
    scene.run(1)
    assert scene.core.labels_to_publish(scene.now).get("shoal.outdated") == outdated


@pytest.mark.parametrize(("count", "digest", "warnings", "number"), [(1, "x", 0, 5), (2, "x", 2, 3), (1, "y", 2, 3)])
def test_supervisor_adopts_a_higher_revision_with_the_same_command_and_count(count, digest, warnings, number):
    both = [supervisor("me", 1, 1, revision=3, digest="x"), supervisor("z", 2, count, revision=5, digest=digest)]
    scene = Scene(1, worker("a1", revision=5, digest=digest), supervisors=both, revision=Revision(3, "x"), digest="x")
    assert (scene.run(5), scene.said("stands by"), scene.core.role.revision.number) == ([], 1, 3)
    scene.supervisors = both[:1]
    scene.run(5)
    assert (scene.said("outdated"), scene.core.role.revision.number) == (warnings, number)


def test_unhealthy_worker_is_not_stopped_while_another_worker_is_suspect():
    others = worker("a1", "starting"), sick("b1", "overdue"), worker("c1")
    scene = Scene(4, *others, worker("d1", "suspect"), free="", start_timeout_s=20)
    assert scene.run(60) == []
    assert scene.show(*others, worker("d1")) == ["end a1", "end b1"]
    assert scene.lines[-2:] == [
        "stops a1 on a: it did not become ready within the start time",
        "stops b1 on b: it has failed its health check for too long",
    ]


@pytest.mark.parametrize(("state", "failures"), [("starting", 1), ("ready", 0)])
def test_actor_that_exits_while_loading_is_reported_as_a_failure(state, failures):
    scene, actor = Scene(1), worker("a1", state)
    scene.until("start a")
    number = scene.starts[0].number
    claim = WorkerClaim(actor.claim_id, "a", "a")
    scene.origins = StartOrigins({("a", actor.claim_id): number})
    scene.demand = {"handovers": {number: claim}}
    scene.show(actor)
    orders = scene.core.reconcile(ServiceView([], ()), scene.now)
    assert sum("did not finish loading on a" in getattr(each, "failure", "") for each in orders) == failures


def test_each_change_of_a_worker_is_logged_once():
    scene = Scene(1, worker("a1", "starting"), free="")
    for state in ("starting", "suspect", "starting", "ready", "suspect", "ready", "starting", "suspect", "ready"):
        scene.show(worker("a1", state), seconds=1)
    suspect = "is suspect; it is replaced if its node is declared dead"
    told = [suspect, "is ready", suspect, "is back", "is no longer ready", suspect, "is ready"]
    assert scene.lines[1:] == [f"a1 on a {each}" for each in told]


@pytest.mark.parametrize(
    ("row", "seconds", "words"),
    [
        (worker("a1", "starting"), 20, "has ended before it was ready"),
        (worker("a1", "suspect"), 20, "has ended before it was ready"),
        (worker("a1", "starting", served=True), 1, "has ended soon after it was ready"),
        (worker("a1"), 10, "has ended soon after it was ready"),
        (worker("a1"), 10.25, "has ended"),
    ],
)
def test_exit_message_depends_on_whether_the_worker_was_ready_for_10_s(row, seconds, words):
    scene = Scene(1, row, free="")
    scene.run(seconds)
    scene.show()
    assert scene.lines[-1] == f"a1 on a {words}"


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (worker("a1", "draining"), "its node is draining"),
        (worker("a1", trouble="gpu"), "its GPU is faulty"),
        (worker("a1", trouble="time"), "its time limit is near"),
        (sick("a1", "silent"), "it fails its health check"),
    ],
)
def test_a_worker_that_is_replaced_is_logged_with_its_cause(row, cause):
    scene = Scene(1, row, free="b")
    scene.until("start b")
    scene.show(row, worker("b1"), seconds=3)
    assert (scene.said(f"a1 on a will be replaced: {cause}"), scene.lines[-1]) == (1, f"stops a1 on a: {cause}")


@pytest.mark.parametrize("row", [sick("a1", "failing"), worker("a1", health="overdue")])
def test_supervisor_does_not_stop_a_worker_that_still_responds_to_health_checks(row):
    assert Scene(1, row, start_timeout_s=5).run(40) == []


def test_startup_timeout_begins_again_when_a_ready_worker_becomes_unready():
    scene = Scene(1, worker("a1"), start_timeout_s=20)
    scene.run(30)
    scene.workers = [worker("a1", "starting")]
    assert scene.until("end a1") == 20


def test_ready_workers_excludes_starting_suspect_and_faulty_workers():
    rows = worker("a1"), worker("b1", "starting"), worker("c1", "suspect"), worker("d1", trouble="gpu")
    scene = Scene(4, *rows, free="")
    scene.run()
    assert (scene.core.ready_workers(scene.now), scene.core.nodes_with_launching_or_lost_worker(rows[2:])) == (
        rows[:1],
        {"a", "b"},
    )


def test_supervisor_warns_once_when_other_users_use_the_same_service_name():
    scene = Scene(1, worker("a1"))
    scene.other_users = ("bob", "cy")
    scene.run(2)
    assert scene.warnings == [
        "this name is also used by bob and cy; their workers are not counted, but clients can find them"
    ]


def test_stop_request_is_repeated_after_10_s_and_the_expected_exit_is_not_logged():
    scene = Scene(1, worker("a1"), worker("b1"))
    assert (scene.until("end b1"), scene.until("end b1")) == (2, 9.75)
    scene.show(worker("a1"))
    assert scene.lines[-2:] == [
        "stops b1 on b: there are more workers than the count",
        "stops b1 on b: it has not stopped yet",
    ]


@pytest.mark.parametrize(("state", "counts_after"), [("ready", 9.75), ("suspect", None), ("starting", None)])
def test_worker_that_missed_its_stop_request_is_kept_only_if_it_is_ready(state, counts_after):
    scene = Scene(1, worker("a1"), worker("b1"), free="c")
    scene.until("end b1")
    assert scene.show(worker("b1", state), seconds=9.75) == ["start c"]
    assert ("withdraw 1" in scene.run()) == bool(counts_after)


def test_surplus_worker_is_stopped_only_after_2_s_of_uninterrupted_surplus():
    scene = Scene(1, worker("a1"), worker("b1"))
    assert scene.run(1.5) + scene.show(worker("a1"), worker("b1", "suspect")) == []
    scene.workers[1] = worker("b1")
    assert scene.run(1.5) + scene.told(scene.core.handle_view_unavailable("no agent")) == []
    assert scene.until("end b1") == 2.5


def test_isolated_supervisor_cancels_worker_launches_on_other_nodes():
    scene = Scene(3, worker("c1"), free="ab")
    assert scene.run() == ["start a", "start b"]
    scene.isolated_on, scene.lines = "a", []
    assert scene.run(10) == ["withdraw 2"]
    scene.run()
    assert scene.lines[:4] == [
        "is paused: this node cannot reach any other node",
        "cancels the start on b: that node is unreachable",
        "manages only this node's workers until another node is reachable again",
        "c1 on c is gone: its node is unreachable",
    ]


def test_queued_worker_launch_is_resubmitted_when_the_node_loses_or_regains_its_peers():
    scene = Scene(1, free="", is_busy=True)
    assert scene.run() == ["start None"]
    scene.isolated_on = "a"
    assert scene.run(11) == ["withdraw 1", "start None"]
    assert scene.told(scene.core.handle_view_unavailable("no agent")) + scene.run(11) == []
    scene.isolated_on = None
    assert scene.run(1) == ["withdraw 2", "start None"]
    assert scene.said("cancels the queued start: it is no longer needed") == 2


def test_supervisor_gives_a_queued_launch_2_s_to_take_newly_free_capacity():
    scene = Scene(1, free="", is_busy=True)
    scene.run()
    scene.free = "a"
    assert scene.until("start a") == 0.75 + 2, "a search each second"


def test_no_capacity_warning_is_repeated_only_when_the_shortage_changes():
    scene = Scene(3, worker("a1"), free="")
    scene.run(2)
    assert scene.warnings == []
    scene.run()
    for rows in (["a1", "b1"], ["a1", "b1", "c1"], ["a1", "b1"]):
        scene.show(*map(worker, rows), seconds=15)
    assert scene.warnings == [f"has room for only {placed} of 3 workers: no GPU is free" for placed in (1, 2, 2)]


def test_no_capacity_warning_is_suppressed_during_a_worker_launch_or_a_backoff():
    scene = Scene(2, free="a")
    scene.run()
    scene.free = ""
    scene.run(5)
    assert scene.warnings == []
    scene = Scene(1, free="a")
    for number in range(1, 5):
        scene.until("start a")
        scene.fail(number, is_refusal=True)
    scene.run(7)
    assert scene.said("has room") == 0


def test_queued_worker_launch_excludes_nodes_where_the_fixed_port_is_in_use():
    scene = Scene(2, free="", is_busy=True, one_per_node=True)
    assert scene.run() == ["start None"]
    scene.vacating = ["a"]
    assert scene.run(2) == ["withdraw 1", "start None"]
    assert scene.starts[-1].search.excluded_nodes == ("a",)


def test_worker_being_stopped_is_not_counted_as_running_in_the_log():
    scene = Scene(2, worker("a1", "starting"), worker("b1"), free="a", start_timeout_s=5)
    assert scene.run(7) == ["end a1", "start a"]
    assert scene.said("starts a worker on a (1 of 2 running)")
