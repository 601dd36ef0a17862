"""The worked examples in the headers of `stops` and `planners`."""

import pytest
from supervision_scene import Scene, worker


def test_worker_that_missed_its_stop_request_is_kept_when_the_other_worker_dies():
    older, younger = worker("a1"), worker("b1", started=2)
    scene = Scene(1, older, free="")
    scene.run(15)
    scene.workers = [older, younger]
    assert scene.until("end b1") == 2
    scene.run(3)
    assert scene.show(younger, seconds=6.5) == []
    assert scene.core.ready_workers(scene.now) == ()
    assert scene.run(0.5) == []
    assert scene.core.ready_workers(scene.now) == (younger,)


MODES = [({}, "start b"), ({"stop_first": True}, "end a1"), ({"idle_seconds": 60}, "start None")]


@pytest.mark.parametrize(("mode", "first"), MODES)
@pytest.mark.parametrize("free", ["b", ""])
def test_worker_on_a_draining_node_is_replaced_only_if_another_node_is_free(mode, first, free):
    scene = Scene(1, worker("a1"), free=free, **mode)
    scene.demand = {"has_requests": True}
    scene.run(15)
    assert scene.show(worker("a1", "draining"), seconds=3) == ([first] if free else [])
