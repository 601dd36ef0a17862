"""The labels with which an agent describes an actor that has a health function."""

from supervision_scene import NEW, Scene, new, worker


def test_actor_with_its_own_health_timeout_is_stopped_only_after_that_timeout():
    scene = Scene(1, worker("a1", "starting", served=True, health="silent", patient=True), start_timeout_s=30)
    assert scene.run(100) == []
    assert "end a1" in scene.show(worker("a1", "starting", served=True, health="overdue", patient=True))


def test_old_actor_keeps_running_until_the_new_actor_passes_a_health_check():
    old, unchecked = worker("a1", revision=0, digest="old"), worker("b1", revision=1, digest="new", unchecked=True)
    scene = Scene(1, old, unchecked, revision=NEW, digest="new")
    assert (scene.run(60), scene.said("is healthy")) == ([], 0)
    assert (scene.show(old, new("b1"), seconds=3), scene.said("is healthy")) == (["end a1"], 1)


def test_update_stops_an_unresponsive_old_actor_before_a_healthy_old_actor():
    silent = worker("a1", "starting", started=1, revision=0, digest="old", served=True, health="silent", patient=True)
    serving = worker("b1", started=2, revision=0, digest="old")
    scene = Scene(2, silent, serving, revision=NEW, digest="new")
    orders = scene.show(silent, serving, new("c1"), seconds=15)
    assert [order for order in orders if order.startswith("end")] == ["end a1"]
