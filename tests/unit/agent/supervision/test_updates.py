"""Revisions, the pace of an update, and the roles of several supervisors."""

import pytest
from shoal.agent.supervision.core.roles import revision_for_update
from shoal.agent.supervision.core.values import Revision, ServiceSpec, ServiceView
from supervision_scene import NEW, Scene, new, sick, supervisor, worker

PROVEN = Revision(1, "new")


def full(count, *rows, revision=NEW):
    """Returns the scene of an update in a cluster without free room."""
    return Scene(count, *rows, free="", is_busy=True, revision=revision, digest="new")


@pytest.mark.parametrize(
    ("rows", "supervisors", "how", "revision"),
    [
        ([], [], {}, (1, 0, True)),
        ([], [], {"stored": Revision(7, "x")}, (8, 0, True)),
        ([new("a1")], [], {}, (2, 0, False)),
        ([new("a1")], [], {"restart": True}, (2, 2, True)),
        ([new("a1", "starting")], [], {}, (2, 0, True)),
        ([worker("a1", revision=3, digest="x")], [], {}, (4, 0, True)),
        ([new("a1")], [supervisor("a", 1, revision=1, digest="new", trial=True)], {}, (2, 0, True)),
        ([new("a1")], [supervisor("a", 1, revision=2, digest="x", trial=True)], {}, (3, 0, False)),
        ([], [supervisor("a", 1, 1, revision=4, digest="new", restart=3, trial=True)], {}, (4, 3, True)),
        ([], [supervisor("a", 1, 1, revision=4, digest="new")], {"restart": True}, (5, 5, True)),
        ([], [supervisor("a", 1, 1, revision=4, digest="new"), supervisor("b", 2, revision=5)], {}, (6, 0, True)),
        ([], [supervisor("a", 1, 1, revision=4, digest="new", given_up="4:new")], {}, (5, 0, True)),
    ],
)
def test_next_revision_is_a_canary_unless_its_command_is_already_serving(rows, supervisors, how, revision):
    found = revision_for_update(ServiceSpec("w", 1, "new"), ServiceView(rows, supervisors), **{"restart": False} | how)
    assert (found.digest, (found.number, found.restart_number, found.is_canary)) == ("new", revision)


def test_supervisor_publishes_its_revision_and_the_last_three_aborted_revisions():
    others = [supervisor("z", 1, given_up="1:a 2:b 3:c 4:d")]
    scene = Scene(2, worker("a1"), free="", supervisors=others, revision=Revision(5, "new", 5, is_canary=True))
    scene.run()
    told = {"revision": 5, "digest": "new", "restart": 5, "trial": True, "given_up": "2:b 3:c 4:d", "outdated": 1}
    assert {key: scene.label(f"shoal.{key}") for key in told} == told
    assert (scene.label("count"), scene.core.role.count) == (2, 3), "a standby shows its own count"


def test_the_progress_of_an_update_is_logged_at_each_step():
    scene = Scene(2, worker("a1"), worker("b1"), free="c", revision=PROVEN, digest="new")
    assert scene.core.is_updating(scene.now) is False
    for rows in (["a1", "b1"], ["a1"], []):
        scene.show(*map(worker, rows), *map(new, ["c1", "c2"][: 2 - len(rows)]), seconds=11)
        assert (scene.label("shoal.outdated"), scene.core.is_updating(scene.now)) == (len(rows) or None, bool(rows))
    progress = [f"rolling update to revision 1: {left} left to replace" for left in ("2 workers", "1 worker")]
    assert [line for line in scene.lines if "revision" in line] == [*progress, "the update to revision 1 is done"]


def test_update_stays_in_progress_until_its_canary_worker_is_stable():
    scene = Scene(1, worker("a1"), free="", revision=NEW, digest="new")
    scene.run(11)
    scene.show(seconds=1)
    assert (scene.core.is_updating(scene.now), scene.label("shoal.trial")) == (True, True)


def test_unlabelled_worker_is_attributed_to_the_pending_launch_on_its_node():
    scene = Scene(1, worker("a1"), free="b", revision=NEW, digest="new")
    scene.run()
    assert scene.show(worker("a1"), worker("b1", started=2), seconds=13) == ["withdraw 1", "end a1"]
    scene = Scene(1, worker("a1"), free="b", revision=NEW, digest="new")
    scene.run()
    scene.show(worker("a1"), worker("b1", revision=0, digest="old"), seconds=13)
    assert not scene.said("revision 1 is healthy")


def test_update_starts_no_worker_while_any_worker_is_suspect():
    assert Scene(2, worker("a1"), worker("b1", "suspect"), revision=NEW).run(30) == []


def test_update_on_a_full_cluster_stops_an_old_worker_after_2_s():
    scene = full(2, worker("a1"), worker("b1"))
    assert scene.until("end b1") == 2
    assert (scene.lines[-1], scene.warnings) == (
        "stops b1 on b: it is outdated, and its replacement needs the room",
        [],
    )
    scene = full(2, worker("a1"), worker("b1"))
    scene.vacating = ["c"]
    assert scene.run(30) == ["start None"]
    scene.vacating = []
    assert 1 <= scene.until("end b1") <= 3


def test_update_stops_an_old_worker_only_on_a_node_where_the_new_command_fits():
    scene = full(2, worker("a1"), worker("b1"))
    scene.suits = "a"
    assert scene.run(5) == ["start None", "end a1"]


@pytest.mark.parametrize(("row", "seconds"), [(worker("a1"), 180), (sick("a1", "failing"), 2)])
def test_update_with_too_few_workers_waits_3_minutes_before_stopping_a_healthy_worker(row, seconds):
    assert full(2, row).until("end a1") == seconds


def test_update_is_aborted_when_no_canary_starts_within_a_minute_of_freeing_capacity():
    scene = full(2, worker("a1"), worker("b1"))
    scene.until("end b1")
    assert scene.show(worker("a1"), seconds=59.75) == []
    assert scene.run() == ["withdraw 1"]
    why = "its first worker could not be started in place of an old worker"
    assert scene.warnings[-1] == f"revision 1 has failed: {why}"


@pytest.mark.parametrize("rows", [[worker("a1"), new("b2", "starting")], [worker("a1", "suspect")]])
def test_canary_timeout_does_not_apply_while_a_worker_is_starting_or_suspect(rows):
    scene = full(2, worker("a1"), worker("b1"))
    scene.until("end b1")
    scene.show(*rows, seconds=70)
    assert not scene.said("revision 1 has failed")


def test_update_stops_no_second_old_worker_until_the_first_is_replaced():
    scene = full(2, worker("a1"), worker("b1"), revision=PROVEN)
    scene.until("end b1")
    assert scene.show(worker("a1"), seconds=200) == []


def test_update_stays_in_progress_while_the_stopped_old_worker_has_no_replacement():
    scene = full(1, worker("a1"), revision=PROVEN)
    scene.until("end a1")
    scene.show(seconds=5)
    assert (scene.core.is_updating(scene.now), scene.label("shoal.outdated"), scene.said("done")) == (True, None, 0)
    assert scene.warnings[0] == "has no room for a second worker, so callers will wait until the new one is ready"


def test_superseded_update_is_not_logged_as_done():
    scene = Scene(1, worker("a1"), free="", revision=PROVEN, digest="new")
    scene.run(3)
    assert scene.warnings == ["the update is waiting for free capacity: no GPU is free"]
    scene.supervisors = [
        supervisor("me", 1, 1, revision=1, digest="new"),
        supervisor("z", 2, 1, revision=2, digest="x"),
    ]
    scene.run(20)
    assert (scene.core.is_updating(scene.now), scene.said("done")) == (False, 0)
    assert "outdated by revision 2, so it stands by: the supervisor on z is active; " in scene.warnings[-1]
    scene.supervisors = scene.supervisors[:1]
    scene.run()
    assert "outdated by revision 2, so it starts no workers; " in scene.warnings[-1]


@pytest.mark.parametrize(("state", "ends"), [("ready", []), ("starting", ["end b1"])])
def test_worker_of_a_superseded_update_replaces_an_old_worker_only_once_it_is_stable(state, ends):
    scene = Scene(1, worker("a1"), new("b1", state), free="", revision=Revision(2, "x", is_canary=True))
    assert scene.run(10) == ends
    assert ("end a1" in scene.run(2.25)) == (not ends)


def test_scale_down_during_an_update_stops_the_new_worker_that_is_still_starting():
    scene = Scene(1, worker("a1"), new("b1", "starting"), new("c1"), revision=NEW, digest="new")
    assert scene.run(5) == ["end b1"]


def test_scale_down_keeps_workers_spread_when_revisions_have_the_same_command():
    rows = worker("a1", revision=2, digest="new"), worker("a2", started=2, revision=2, digest="new"), new("b1")
    assert Scene(2, *rows, revision=Revision(2, "new"), digest="new").run(3) == ["end a2"]


def test_workers_of_an_aborted_revision_are_replaced_without_the_update_flag():
    me = supervisor("me", 1, 1, given_up="1:new")
    scene = Scene(1, new("a1"), free="b", supervisors=[me], digest="old")
    assert (scene.run(), scene.warnings) == (["start b"], [])


@pytest.mark.parametrize(("digest", "trial", "number"), [("new", False, 4), ("new", True, 0), ("old", False, 0)])
def test_supervisor_adopts_a_stable_revision_that_has_the_same_command(digest, trial, number):
    others = [supervisor("z", 1, 1, revision=4, digest="new", trial=trial)]
    scene = Scene(1, new("a1"), supervisors=others, digest=digest)
    scene.run()
    assert (scene.label("shoal.revision"), bool(scene.warnings)) == (number, digest == "old")


@pytest.mark.parametrize(("count", "ran_before", "kept"), [(2, True, 2), (6, True, 6), (2, False, 4)])
def test_running_supervisor_adopts_the_count_of_an_update_with_the_same_command(count, ran_before, kept):
    me = supervisor("me", 1, 4, digest="new")
    scene = Scene(4, free="", supervisors=[me], digest="new")
    if ran_before:
        scene.run()
    scene.supervisors = [me, supervisor("z", 2, count, revision=1, digest="new")]
    scene.run()
    scene.supervisors = [me]
    scene.run()
    assert (scene.label("shoal.revision"), scene.label("count")) == (1, kept)


def test_updated_worker_count_persists_after_the_updating_supervisor_exits():
    me = supervisor("me", 1, 4, revision=1, digest="new")
    scene = Scene(4, free="", revision=PROVEN, digest="new")
    for count in (2, 3):  # an update that starts no worker leaves no trace of its number
        scene.supervisors = [me, supervisor("z", 2, count, revision=2, digest="new")]
        scene.run()
        scene.supervisors = [me]
        scene.run()
        assert scene.label("count") == count


def test_supervisor_that_adopts_an_update_does_not_log_that_the_updater_is_gone():
    me = supervisor("me", 1, 4, digest="new")
    scene = Scene(4, free="", supervisors=[me], digest="new")
    scene.run()
    updater = supervisor("z", 2, 2, revision=1, digest="new")
    scene.supervisors = [me, updater]
    scene.run()
    scene.supervisors = [supervisor("me", 1, 4, revision=1, digest="new"), updater]
    scene.run()
    assert scene.lines[-1] == "keeps 2 workers running"


@pytest.mark.parametrize("revision", [None, Revision(1, "new")])
def test_supervisor_from_before_a_restart_stands_by_and_later_starts_no_worker(revision):
    me = supervisor("me", 1, 1, revision=revision.number if revision else 0, digest="new")
    scene = Scene(1, new("a1") if revision else worker("a1"), supervisors=[me], revision=revision, digest="new")
    scene.run()
    restarted = {"revision": 2, "digest": "new", "restart": 2}
    scene.supervisors = [me, supervisor("z", 2, 1, **restarted)]
    assert (scene.show(worker("b1", **restarted), seconds=20), scene.core.role.is_active) == ([], False)
    scene.supervisors = [me]
    assert scene.show(seconds=60) == []
    assert "outdated by revision 2, so it starts no workers; repeat it here with --update" in scene.warnings[-1]


def test_supervisor_that_is_started_after_a_restart_takes_its_revision_from_the_workers():
    scene = Scene(2, worker("a1", revision=2, digest="new", restart=2), free="b", digest="new")
    assert (scene.run(), scene.warnings) == (["start b"], [])
    assert scene.core.role.revision.worker_labels["shoal.restart"] == 2


@pytest.mark.parametrize(("ready_s", "starts"), [(11, []), (5, ["start b"])])
def test_newer_revision_is_remembered_after_its_last_worker_only_if_that_was_stable(ready_s, starts):
    scene = Scene(1, new("a1"), free="b", digest="old")
    assert scene.run(ready_s) == []
    assert scene.show(seconds=2) == starts


def test_update_of_the_count_keeps_an_earlier_restart_in_force():
    view = ServiceView([worker("a1", revision=2, digest="new", restart=2)])
    assert revision_for_update(ServiceSpec("w", 3, "new"), view, restart=False) == Revision(3, "new", restart_number=2)


def test_outdated_supervisor_publishes_the_worker_count_of_the_latest_stable_revision():
    others = [
        supervisor("y", 1, 2, revision=1, digest="new"),
        supervisor("z", 2, 5, revision=2, digest="x", trial=True),
    ]
    scene = Scene(3, free="", supervisors=others, digest="old")
    scene.run()
    scene.supervisors = ()
    scene.run()
    assert scene.label("count") == 2


def standby(*rows, count=2, **more):
    labels = {"revision": 1, "digest": "new"} if more.get("revision") else {}
    return Scene(count, *rows, supervisors=[supervisor("me", 2, count), supervisor("z", 1, count, **labels)], **more)


def test_standby_supervisor_stops_a_surplus_worker_after_30_s():
    scene = standby(worker("a1"), worker("b1"), worker("c1"))
    assert scene.until("end c1") == 32
    assert (scene.said("steps in: there have been too many workers for 30 s"), scene.warnings) == (1, [])


def test_standby_supervisor_that_intervenes_continues_until_the_service_converges():
    scene = standby(worker("a1"), free="b")
    scene.run(31)
    scene.show(worker("a1"), worker("b1", "starting"))
    assert scene.show(worker("b1", "starting")) == ["start b"]
    scene.show(worker("b1"), worker("b2"), worker("c1", "draining"))
    assert (scene.run(2), scene.said("steps in: there have been too few workers for 30 s")) == (["end c1"], 1)


@pytest.mark.parametrize("pause", ["blind", "loading"])
def test_standby_supervisors_30_s_delay_restarts_after_an_interruption(pause):
    scene = standby(free="b")
    scene.run(20)
    if pause == "blind":
        scene.core.handle_view_unavailable("no agent")
    scene.show(*[worker("a1", "starting")] * (pause == "loading"), seconds=0.5)
    scene.workers = []
    assert scene.until("start b") == 30


@pytest.mark.parametrize(("rows", "revision"), [([], NEW), ([worker("a1")], PROVEN)])
def test_standby_supervisor_does_not_intervene_during_an_update(rows, revision):
    scene = standby(*rows, revision=revision, digest="new")
    assert (scene.run(70), scene.said("rolling update to")) == ([], 0)


def test_standby_supervisor_warns_when_its_count_or_command_differs():
    scene = Scene(1, worker("a1", digest="old"), digest="new", supervisors=[supervisor("z", 1, 2)], free="")
    scene.run()
    counts = "its count of 2 applies instead of 1; add --update to change the count"
    assert scene.warnings == [
        f"stands by: the supervisor on z acts, and {counts}",
        "already has workers with another command or other options; add --update to replace them",
    ]
    scene.supervisors = ()
    scene.run(2)
    assert (scene.lines[-1], len(scene.warnings)) == ("keeps 1 worker running: the active supervisor is gone", 2)


@pytest.mark.parametrize("labels", [{}, {"digest": "new"}])
def test_workers_of_the_same_or_an_unknown_command_are_no_cause_for_a_warning(labels):
    scene = Scene(1, worker("a1", **labels), digest="new")
    assert (scene.run(5), scene.warnings) == ([], [])


OLD_STANDBY = "the standby on b has an old command, and cannot take over; repeat the update there"


def test_update_warns_about_a_standby_with_an_old_command_once_the_revision_is_stable():
    others = [supervisor("b", 1, 1, digest="old"), supervisor("c", 1, 1, digest="new")]
    me = supervisor("me", 2, 1, revision=1, digest="new", trial=True)
    scene = Scene(1, new("a1", "starting"), supervisors=[me, *others], revision=NEW, digest="new")
    scene.run(5)
    assert scene.warnings == []
    scene.show(new("a1"))
    while not scene.said("revision 1 is healthy"):
        assert (scene.warnings, scene.now < 100) == ([], True)
        scene.run()
    assert scene.warnings == [OLD_STANDBY]
    for supervisors, times in (([me, *others], 1), ([me], 1), ([me, *others], 2)):
        scene.supervisors = supervisors
        scene.run(5)
        assert scene.warnings == [OLD_STANDBY] * times


@pytest.mark.parametrize(
    ("revision", "was_first", "more"),
    [
        (Revision(1, "old"), False, ""),
        (None, True, ""),
        (None, False, ", or if this is a new command, add --update"),
    ],
)
def test_outdated_standby_supervisor_suggests_the_update_flag_only_if_its_command_may_be_new(revision, was_first, more):
    me = supervisor("me", 1, 1, revision=revision.number if revision else 0, digest="old")
    both = [me, supervisor("c", 1, 1, digest="older"), supervisor("z", 2, 1, revision=2, digest="new")]
    scene = Scene(1, supervisors=[me] if was_first else both, revision=revision, digest="old")
    scene.run(3)
    scene.supervisors = both
    scene.run(5)
    stands_by = "this command is outdated by revision 2, so it stands by: the supervisor on z is active"
    assert scene.warnings == [f"{stands_by}; install the newer command here{more}"]


def test_update_stops_the_old_actor_rather_than_a_busy_new_actor():
    both = [supervisor("me", 1, 2, revision=1, digest="new"), supervisor("d", 2, 2)]
    scene = Scene(2, new("a1"), worker("c1"), free="b", revision=NEW, digest="new", supervisors=both)
    scene.until("start b")
    busy = worker("a1", "starting", revision=1, digest="new", served=True, health="silent", patient=True)
    assert scene.show(busy, new("b1"), worker("c1"), seconds=13)[:2] == ["withdraw 1", "end c1"]
