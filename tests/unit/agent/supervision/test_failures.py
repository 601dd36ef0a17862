"""Where and when a supervisor starts again after a failure."""

import pytest
from shoal.agent.supervision.core.values import NodeUnavailability
from supervision_scene import NEW, Scene, new, sick, supervisor, worker


def next_node(scene):
    """Returns the node that gets a worker once no pause is left, and b has a worker while a has none."""
    scene.free = ""
    scene.show(worker("b9"), seconds=5)
    scene.free = "ab"
    scene.run(1)
    return scene.starts[-1].node


@pytest.mark.parametrize(("is_refusal", "node"), [(False, "b"), (True, "a")])
def test_node_loses_priority_when_a_worker_launch_fails_but_not_when_it_is_refused(is_refusal, node):
    scene = Scene(2, worker("b9"), free="a")
    scene.run()
    scene.fail(1, is_refusal=is_refusal)
    assert next_node(scene) == node


def test_refused_worker_launches_are_retried_with_exponential_backoff():
    scene, pauses = Scene(1, free="a"), []
    for number in range(1, 5):
        pauses.append(scene.until("start a"))
        scene.fail(number, is_refusal=True)
    assert pauses == [0, 1, 2, 4]
    scene.free = ""
    scene.run(10)
    scene.free = "ab"
    assert scene.run(1) == ["start b"]


@pytest.mark.parametrize(("seconds", "node"), [(1790, "b"), (1800, "a")])
def test_node_regains_its_priority_30_minutes_after_a_failed_worker_launch(seconds, node):
    scene = Scene(2, worker("b9"), free="a")
    scene.run()
    scene.fail(1)
    scene.now += seconds
    assert next_node(scene) == node


def test_node_loses_priority_after_its_worker_becomes_unresponsive():
    scene = Scene(2, worker("a1"), worker("b9"), free="")
    scene.run(11)
    scene.show(sick("a1", "silent"), worker("b9"), seconds=25)
    assert next_node(scene) == "b"


def test_failed_health_check_deprioritizes_a_node_but_a_single_crash_does_not():
    for last, node in ((worker("a1"), "a"), (sick("a1", "failing"), "b")):
        scene = Scene(2, worker("a1"), worker("b9"), free="")
        scene.run(11)
        scene.show(last, worker("b9"))
        assert next_node(scene) == node


@pytest.mark.parametrize(("closed", "node"), [({}, "b"), ({"a": NodeUnavailability.DEAD}, "a")])
def test_worker_lost_with_its_dead_node_does_not_count_as_a_failure_of_that_node(closed, node):
    scene = Scene(2, worker("a1", "starting"), worker("b9"), free="")
    scene.run()
    scene.closed = closed
    scene.show(worker("b9"))
    scene.closed = {}
    assert next_node(scene) == node


@pytest.mark.parametrize(
    ("rows", "pause"),
    [
        ([worker("a1", "starting")], 1),
        ([worker("a1", "starting", trouble="time")], 1),
        ([worker("a1", "starting"), worker("b1"), worker("c1")], 0),
        ([worker("a1", "starting", revision=7, digest="later")], 0),
        ([worker("a1")], 0),
    ],
)
def test_no_backoff_follows_when_another_supervisor_may_have_stopped_the_worker(rows, pause):
    scene = Scene(2, *rows, free="")
    scene.run()
    scene.closed, scene.free, scene.workers = dict.fromkeys("bc", NodeUnavailability.DEAD), "a", []
    assert scene.until("start a") == pause


def test_workers_that_reach_their_time_limit_do_not_count_against_their_node():
    scene = Scene(2, free="")
    for number in range(2):
        scene.show(worker(f"a{number}", trouble="time"), worker("b9"))
    assert next_node(scene) == "a"


def failing_everywhere(count, failures, *rows):
    """Returns a scene in which that many nodes have failed, and the pause before each of their starts."""
    scene, pauses = Scene(count, *rows, free=""), []
    for number, node in enumerate("abcdefgh"[:failures], 1):
        scene.free = node
        pauses.append(scene.until(f"start {node}"))
        scene.fail(number)
    return scene, pauses


@pytest.mark.parametrize(("count", "pauses"), [(1, [0, 0, 1, 2, 4, 8]), (2, [0, 0, 0, 1, 1, 2])])
def test_whole_service_backs_off_once_more_nodes_have_failed_than_workers_are_wanted(count, pauses):
    assert failing_everywhere(count, 6, *[worker("z1")][: count - 1])[1] == pauses


@pytest.mark.parametrize(
    ("row", "closed"), [(worker("z1", "starting"), {"z": NodeUnavailability.DEAD}), (worker("z1"), {})]
)
def test_service_wide_backoff_does_not_delay_replacing_a_stable_or_lost_worker(row, closed):
    scene = Scene(2, row, worker("y1"))
    scene.run(11)
    scene.workers = [row]
    for number, node in enumerate("abcdefgh", 1):
        scene.free = node
        scene.until(f"start {node}")
        scene.fail(number)
    scene.free, scene.closed = "x", closed
    assert scene.show() == ["start x"]


def test_backoff_resets_once_a_worker_runs_stably():
    scene, _ = failing_everywhere(2, 8, worker("z1", "starting"))
    scene.show(worker("z1", "starting"), worker("h1"), seconds=11)
    scene.free, scene.workers = "h", [worker("h1")]
    assert scene.until("start h") == 0
    scene.fail(9)
    assert scene.until("start h") == 1


def test_failed_launches_from_the_wait_queue_back_off_until_a_worker_appears():
    scene, pauses = Scene(2, free="", is_busy=True), []
    for number in range(1, 5):
        pauses.append(scene.until("start None"))
        scene.fail(number, is_refusal=True)
    scene.until("start None")
    assert scene.show(worker("a1")) == ["withdraw 5", "start None"]
    scene.fail(6, is_refusal=True)
    assert [*pauses, scene.until("start None")] == [0, 1.75, 2.75, 4.75, 1.75]
    assert scene.said("the queued start has failed: exit code 1") == 5


def test_queued_worker_launch_stays_queued_while_a_failed_node_is_retried():
    scene = Scene(1, free="a", is_busy=True)
    for number in range(1, 4):
        scene.until("start a")
        scene.fail(number)
    assert 2 <= scene.until("start None") < 3, "not at once: the pause may be all that it lacks"
    scene.until("start a")
    assert scene.show(worker("a1", "starting"), seconds=20) == ["withdraw 5"]
    assert scene.show(worker("a1")) == ["withdraw 4"]


def test_node_loses_priority_when_a_worker_launch_on_it_times_out():
    scene = Scene(2, worker("b9"), free="a", start_timeout_s=20)
    scene.run()
    assert scene.until("withdraw 1") == 19.75
    assert scene.said("cancels the start on a: no worker appeared within the start time")
    assert next_node(scene) == "b"


def test_unhealthy_workers_are_not_stopped_while_the_only_other_worker_is_starting():
    overdue = sick("a1", "overdue"), sick("b1", "overdue")
    assert Scene(3, *overdue, worker("c1"), free="").run() == ["end a1", "end b1"]
    assert Scene(3, *overdue, worker("c1", "starting"), free="").run(20) == []
    scene = Scene(3, free="c")
    scene.run()
    assert scene.show(*overdue, seconds=1) == []


def test_delay_between_stopping_unhealthy_workers_resets_once_a_worker_is_ready():
    scene = Scene(2, sick("a1", "overdue"), free="")
    assert scene.run() == ["end a1"]
    scene.show(worker("b1"))
    assert scene.show(sick("b1", "overdue")) == ["end b1"]


def is_given_up(scene):
    return scene.said("revision 1 has failed: its first worker failed twice") == 1


@pytest.mark.parametrize(("senior", "is_counted"), [("me", True), ("z", False)])
def test_only_the_active_supervisor_counts_failures_against_an_update(senior, is_counted):
    both = [supervisor(each, 1 + (each != senior), 1, revision=1, digest="new", trial=True) for each in ("me", "z")]
    scene = Scene(1, worker("a1"), free="", supervisors=both, revision=NEW, digest="new")
    for number in range(2):
        assert not is_given_up(scene)
        scene.show(worker("a1"), new(f"b{number}", "starting"), seconds=1)
        scene.show(worker("a1"))
    assert is_given_up(scene) == is_counted


@pytest.mark.parametrize(
    ("row", "is_counted"),
    [
        (lambda name: new(name, "starting"), True),
        (lambda name: worker(name, "starting", revision=1, digest="new", health="overdue"), True),
        (lambda name: worker(name, revision=1, digest="new", trouble="gpu"), False),
        (lambda name: worker(name, "starting"), False),
    ],
)
def test_only_failing_workers_of_the_new_revision_abort_an_update(row, is_counted):
    scene = Scene(1, worker("a1"), row("b1"), row("c1"), free="", revision=NEW, digest="new", start_timeout_s=1)
    scene.run(4)
    assert is_given_up(scene) == is_counted


def test_aborted_update_stops_its_new_workers_and_pending_launches():
    rows = worker("a1"), worker("a2", "starting"), new("b1", "starting"), new("b2", "draining")
    scene = Scene(6, *rows, free="cde", revision=NEW, digest="new")
    assert scene.run() == ["start c", "start d", "start e"]
    scene.fail(1)
    scene.fail(2)
    assert scene.run(20) == ["withdraw 3", "end b2", "end b1"]
    assert (scene.lines[-1], scene.label("shoal.given_up")) == ("stops b1 on b: its update has failed", "1:new")


def test_launch_failures_do_not_abort_an_update_that_has_a_stable_worker():
    scene = Scene(2, new("a1"), free="b", revision=NEW, digest="new")
    scene.run(11)
    for number in range(1, 4):
        scene.fail(number)
        scene.until("start b")
    assert (scene.said("revision 1 has failed"), scene.label("shoal.trial")) == (0, None)
