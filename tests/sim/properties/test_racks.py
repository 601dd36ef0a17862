"""Supervisors with rules on racks, under seeded deaths, updates and takeovers by standbys."""

from collections import Counter
from random import Random

import pytest
from shoal.capabilities.values.speeds import NodeGpu
from sim_racks import RackWorld
from sim_supervision import FAULTS, random_faults

SEEDS = [range(6), pytest.param(range(6, 70), marks=pytest.mark.big)]
RULES = "spread", "anti_affinity"


def story(world):
    return "\n".join([str([(world.rack_of[each.name], each.slots) for each in world.machines]), *world.log])


def quiet(world, seconds=45):
    for _ in range(40):
        before = len(world.log)
        world.run(seconds)
        if len(world.log) == before:
            return world
    pytest.fail(story(world))


def any_world(seed, rule, **how):
    """Two to four unequal racks, with up to two standbys."""
    chance = Random(seed)
    racks = [rack for rack in "abcd"[: chance.randint(2, 4)] for _ in range(chance.randint(1, 2))]
    chance.shuffle(racks)
    slots = [chance.choice((1, 1, 2, 4)) for _ in racks]
    how = {
        "count": chance.randint(2, min(sum(slots), 5 if rule == "spread" else len(set(racks)))),
        "supervisors": chance.randint(1, 3),
        "drain_seconds": chance.choice((1.5, 40)),
        "preferred": chance.sample(range(len(racks)), chance.randint(0, 1)),
    } | how
    world = RackWorld(seed, racks, rule, slots=slots, **how)
    world.log.append(f"seed {seed}: {how}")
    world.run(25)
    world.fewest_serving = world.count
    return world


def assert_evenest(world):
    """No worker could move to a rack that has free capacity and two workers fewer."""
    load = Counter(world.racks())
    emptiest = min((load[world.rack_of[each.name]] for each in world.machines if each.free), default=world.count)
    assert len(world.running()) == load.total() == world.count, story(world)
    assert max(load.values()) <= emptiest + 1, story(world)


def update(world, digest):
    for machine in world.machines:
        if machine.supervises:
            world.install(machine, digest)
            world.run(2)
    quiet(world)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_workers_stay_evenly_spread_over_racks_after_a_crash_and_an_update(seeds, rule):
    for seed in seeds:
        world = any_world(seed, rule, stop_first=seed % 3 == 0)
        assert_evenest(world)
        world.crash_worker(world.chance.choice([each for each in world.machines if each.processes]))
        world.run(25)
        assert_evenest(world)
        update(world, "second")
        assert_evenest(world)
        assert set(world.digests()) == {"second"}, story(world)
        assert world.fewest_serving >= world.count - 1, story(world)
        assert rule == "spread" or world.most_alike == 1, story(world)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_replica_count_recovers_after_faults_and_an_update_restores_the_rack_spread(seeds, rule):
    for seed in seeds:
        world = any_world(seed, rule, drain_seconds=1.5)
        random_faults(world, 6, (*FAULTS, "update", "update", "compete", world.lose_a_rack, world.lose_a_rack))
        quiet(world, 70)
        assert len(world.ready()) == len(world.running()) == world.count, story(world)
        assert rule == "spread" or len(set(world.racks())) == world.count, story(world)
        assert not world.wrong_ends, story(world)
        update(world, "last")
        assert_evenest(world)


@pytest.mark.parametrize(("rule", "during", "after"), [("spread", "bb", "bb"), ("anti_affinity", "b", "ab")])
def test_standby_supervisor_enforces_the_rack_rule_after_the_active_supervisors_rack_fails(rule, during, after):
    world = quiet(RackWorld(0, "abab", rule, slots=[2] * 4, count=2))
    world.cut_power("a", 60)
    world.run(25)
    assert world.racks() == during, story(world)
    assert quiet(world).racks() == after, story(world)


def test_scale_down_stops_workers_in_the_fullest_rack_and_then_on_the_least_preferred_node():
    world = quiet(RackWorld(0, "aaab", "spread", slots=[1, 1, 1, 2], count=5, supervisors=1, preferred=[2]))
    world.count = 2
    update(world, "first")
    assert world.ready() == ["n2", "n3"], story(world)


@pytest.mark.parametrize(
    ("rule", "racks", "after"),
    [("spread", "aaabc", "abc"), ("anti_affinity", "aaabc", "abc"), ("anti_affinity", "aaab", "ab")],
)
def test_update_that_adds_a_spread_or_anti_affinity_rule_redistributes_the_workers(rule, racks, after):
    world = quiet(RackWorld(0, racks, rule, slots=[2] * len(racks), count=3, first="plain"))
    assert world.racks() == "aaa"
    world.fewest_serving = 3
    world.install(world.machines[0], "second")
    assert quiet(world).racks() == after, story(world)
    assert (set(world.digests()), world.fewest_serving) == ({"second"}, len(after)), story(world)


def test_service_with_fewer_racks_than_replicas_can_be_updated_and_drained():
    world = quiet(RackWorld(0, "aab", "anti_affinity", slots=[2] * 3, count=3))
    world.fewest_serving = 2
    update(world, "second")
    assert (world.racks(), world.digests()) == ("ab", ["second"] * 2), story(world)
    drained = next(each for each in world.machines if each.processes)
    world.drain(drained)
    assert (quiet(world).racks(), drained.processes, world.fewest_serving) == ("ab", [], 2), story(world)


def test_anti_affinity_stops_the_second_worker_in_a_rack_after_a_partition_heals():
    world = quiet(RackWorld(0, "aabb", "anti_affinity", slots=[1] * 4, count=3))
    world.split({"n0", "n2"})
    assert quiet(world).racks() == "aabb"
    world.split(())
    assert quiet(world).racks() == "ab", story(world)


def test_update_places_the_new_worker_in_another_rack_if_a_job_takes_the_freed_slot():
    world = quiet(RackWorld(0, "ab", "spread", slots=[3, 1], count=2))
    world.machines[1].is_taken = True
    update(world, "second")
    assert (world.racks(), world.digests()) == ("aa", ["second"] * 2), story(world)


def test_worker_with_anti_affinity_waits_for_a_busy_rack_instead_of_sharing_a_rack():
    world = RackWorld(0, "ab", "anti_affinity", slots=[2, 1], count=2)
    world.compete(world.machines[1], 30)
    world.run(60)
    assert ([node for _, _, node in world.starts], world.racks()) == (["n0", None], "ab"), story(world)


@pytest.mark.parametrize(
    ("rule", "small", "after"),
    [
        ("spread", NodeGpu.SMALL_APU, "ab"),
        ("spread", NodeGpu.GRAPHICS, "aa"),
        ("anti_affinity", NodeGpu.GRAPHICS, "ab"),
    ],
)
def test_spread_avoids_integrated_graphics_while_anti_affinity_is_always_enforced(rule, small, after):
    world = quiet(RackWorld(0, "aab", rule, slots=[1] * 3, count=2, gpus=[NodeGpu.FAST, NodeGpu.FAST, small]))
    update(world, "second")
    assert (world.racks(), world.moves) == (after, []), story(world)


@pytest.mark.parametrize("stop_first", [False, True])
def test_anti_affinity_lets_a_worker_migrate_to_a_gpu_node_in_its_own_rack(stop_first):
    world = RackWorld(0, "aba", "anti_affinity", slots=[1, 1, 2], count=2, without_gpu=[0, 1], stop_first=stop_first)
    world.power_off(world.machines[2])
    quiet(world).power_on(world.machines[2])
    assert (quiet(world).ready(), len(world.ended)) == (["n1", "n2"], 1), story(world)


@pytest.mark.parametrize("seeds", SEEDS)
def test_workers_spread_again_after_drains_without_lowering_the_number_of_ready_ones(seeds):
    moves = 0
    for seed in seeds:
        world = any_world(seed, "spread", drain_seconds=1.5)
        for machine in world.chance.sample(world.machines, 2):
            displaced, before = len(machine.processes), len(world.spread_moves)
            world.drain(machine)
            world.run(world.chance.uniform(30, 60))
            machine.draining = False
            assert_evenest(quiet(world))
            assert len(world.spread_moves) - before <= displaced, story(world)
        assert (world.fewest_serving, world.wrong_ends) == (world.count, []), story(world)
        moves += len(world.spread_moves)
    assert moves > len(seeds) / 3


@pytest.mark.parametrize("seeds", SEEDS)
def test_moves_after_drains_end_under_faults_and_stop_only_surplus_workers(seeds):
    for seed in seeds:
        world = any_world(seed, "spread")
        random_faults(world, 8, (*FAULTS, *["drain"] * 6, "broken", "compete"))
        quiet(world, 100)
        assert (len(world.ready()), len(world.running()), world.wrong_ends) == (world.count, world.count, []), story(
            world
        )


def test_all_displaced_workers_move_back_whichever_of_them_stops_first():
    world = RackWorld(0, "ab", "spread", slots=[6, 6], count=6)
    world.run(25)
    world.drain(world.machines[1])
    assert quiet(world).racks() == "aaaaaa", story(world)
    world.machines[1].draining = False
    assert (quiet(world).racks(), len(world.spread_moves)) == ("aaabbb", 3), story(world)


def crowded_by(fault, **how):
    """Returns a service whose two workers share rack a, after `fault` has emptied b."""
    world = RackWorld(0, "ab", "spread", slots=[2, 2], count=2, **how)
    world.run(25)
    getattr(world, fault)(world.machines[1])
    assert quiet(world).racks() == "aa", story(world)
    world.machines[1].draining = False
    world.power_on(world.machines[1])
    world.fewest_serving = 2
    return world


def test_move_to_a_broken_node_after_a_drain_is_not_repeated():
    world = crowded_by("drain")
    world.machines[1].is_broken = True
    world.run(2000)
    assert (len(world.spread_moves), world.racks(), world.fewest_serving) == (1, "aa", 2), story(world)


@pytest.mark.parametrize(
    ("fault", "stop_first", "racks"), [("drain", False, "ab"), ("drain", True, "aa"), ("power_off", False, "aa")]
)
def test_only_a_worker_that_a_drain_has_displaced_moves_back_and_never_with_stop_first(fault, stop_first, racks):
    world = crowded_by(fault, stop_first=stop_first)
    world.run(200)
    assert (world.racks(), world.fewest_serving) == (racks, 2), story(world)
