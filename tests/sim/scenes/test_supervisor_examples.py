"""The worked examples in the headers of the supervisor's modules, on the simulated cluster."""

import pytest
from shoal.capabilities.values.speeds import NodeGpu
from sim_supervision import World

CARD_AND_GRAPHICS = {"slots": (1, 1), "count": 1, "supervisors": 1, "gpus": (NodeGpu.FAST, NodeGpu.GRAPHICS)}


def settled(**how):
    world = World(1, **how)
    for machine in world.machines:
        machine.skew = 0
    world.run(30)
    world.log.clear()
    return world


def times(world, *texts):
    """Returns the times of log lines that hold these texts, in this order, counted from the first."""
    lines, found = iter(world.log), []
    for text in texts:
        line = next((each for each in lines if text in each), None)
        assert line is not None, "\n".join([f"no {text!r} in order", *world.log])
        found.append(float(line.split()[0]))
    return [each - found[0] for each in found]


def test_supervisor_replaces_workers_of_dead_or_draining_nodes_and_stops_the_surplus():
    world = settled(slots=(0, 1, 1, 1), count=2, supervisors=1)
    world.split({"n2"})
    world.run(30)
    world.split(())
    world.run(30)
    times(world, "on n2 is suspect", "its node is dead", "starts a worker on n3")
    assert times(world, "on n2 is ready", "on n3: there are more workers") == [0, 2]

    world.log.clear()
    world.drain(world.machines[1])
    world.run(30)
    times(world, "will be replaced", "starts a worker on n3")
    assert times(world, "on n3 is ready", "on n1: its node is draining") == [0, 2]


def test_supervisor_cut_off_from_the_cluster_manages_only_its_own_node():
    world = settled(slots=(2, 1), count=2, supervisors=1)
    world.split({"n0"})
    world.run(60)
    world.split(())
    world.run(10)
    assert times(world, "is paused", "manages only this node's", "starts a worker on n0") == [0, 10, 10]
    assert times(world, "sees the cluster again", "there are more workers") == [0, 2]


@pytest.mark.parametrize(
    ("digest", "end"),
    [
        ("broken", "n0: keeps 2 workers running"),
        ("good", "n0: this command is outdated by revision 1, so it starts no"),
    ],
)
def test_standby_takes_over_from_a_hung_supervisor_after_30_s(digest, end):
    world = settled(slots=(1, 1, 1, 1), count=2, supervisors=1)
    first, second, third, _ = world.machines
    second.supervises = third.supervises = True
    world.start_supervisor(second)
    world.run(5)
    hung, first.supervision = first.supervision, None
    world.crash_worker(first)
    world.run(60)
    first.supervision = hung
    assert times(world, "has ended", "n1: steps in", "n1: starts a worker") == [0, 30, 30]

    third.lines = first.lines
    world.install(third, digest)
    world.run(70)
    world.end_supervisor(third)
    world.run(5)
    times(world, "n0: this command is outdated by revision 1, so it stands by", "n2: keeps 2 workers running", end)
    assert "the supervisor on n0 is active" in [line for line in world.log if " n1: " in line and "stands" in line][-1]


def test_rolling_update_without_spare_capacity_stops_each_old_worker_first():
    world = settled(slots=(1, 1), count=2, supervisors=1)
    world.install(world.machines[0], "good")
    world.run(60)
    assert times(world, "2 workers left", "its replacement needs the room") == [0, 2]
    assert times(world, "revision 1 is healthy", "its replacement needs the room") == [0, 2]
    times(world, "the update to revision 1 is done")


def test_updated_worker_stays_on_the_fast_gpu_instead_of_integrated_graphics():
    world = settled(**CARD_AND_GRAPHICS)
    world.install(world.machines[0], "good")
    world.run(40)
    times(world, "its replacement needs the room", "on n0 is ready", "the update to revision 1 is done")
    assert world.running() == ["n0"]


@pytest.mark.parametrize("is_broken", [False, True])
def test_worker_migrates_to_the_fast_gpu_30_s_after_a_job_frees_the_gpu(is_broken):
    world = World(1, load_seconds=(5, 5), **CARD_AND_GRAPHICS)
    box = world.machines[0]
    box.is_taken = True
    world.run(30)
    box.is_taken, box.is_broken = False, is_broken
    world.run(200)
    assert times(world, "it moves to n0", "to move to a faster GPU") == [0, 30]
    assert len(world.moves) == 1
    if is_broken:
        assert world.running() == ["n1"]
    else:
        assert times(world, "on n0 is ready", "it has a small GPU") == [0, 12]
