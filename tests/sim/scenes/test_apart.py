"""Parts of a cluster that started separately find each other, although seeds fail or have moved."""

import pytest
from shoal.gossip import Settings
from shoal.gossip.simulator.cluster import Cluster

SEEDS = range(5)


def settled(count, seed, **settings):
    """Returns a cluster without seeds in which every node has had an answer from all others.

    Nodes store only addresses that answered, so that nobody can fill that list with other addresses.
    """
    cluster = Cluster(count, Settings.lan(**settings), seed=seed)
    cluster.start(within=1.0)
    assert cluster.run_until(cluster.is_converged, 10.0)
    cluster.run(2.0 * count)
    cluster.seeds = []
    return cluster


def down(cluster, indexes):
    for index in indexes:
        cluster.crash(index)


def up(cluster, indexes):
    for index in indexes:
        cluster.restart(index)


@pytest.mark.parametrize("seed", SEEDS)
def test_node_keeps_resolving_its_seed_name_even_after_another_peer_has_joined(seed):
    """Nodes 1 and 2 form a cluster before the name of their seed, node 0, can be resolved."""
    cluster = Cluster(3, Settings.lan(), seed=seed)
    named = {1: [], 2: [1]}
    cluster.resolve = lambda machine: [cluster.machines[index].address for index in named.get(machine.index, [])]
    cluster.start([0], join=False)
    cluster.start([1, 2], within=1.0)
    cluster.run(30.0)
    assert [machine.node.alive for machine in cluster.machines] == [1, 2, 2]
    named[1] = [0]
    assert cluster.run_until(cluster.is_converged, 60.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_seed_node_joins_the_other_seeds_once_their_names_resolve(seed):
    """All machines have the same list of seeds, but at the start each can resolve only its own name."""
    cluster = Cluster(3, Settings.lan(), seed=seed)
    cluster.resolve = lambda machine: [machine.address]
    cluster.start(within=1.0)
    cluster.run(30.0)
    assert [machine.node.alive for machine in cluster.machines] == [1, 1, 1]
    cluster.resolve = lambda _: [machine.address for machine in cluster.machines]
    assert cluster.run_until(cluster.is_converged, 60.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_node_joins_the_new_machine_when_its_seed_name_resolves_to_another_address(seed):
    cluster = Cluster(4, Settings.lan(), seed=seed)
    cluster.seeds = [0]
    cluster.start([0, 1], within=1.0)
    cluster.start([2, 3], join=False)
    cluster.run(20.0)
    assert [machine.node.alive for machine in cluster.machines] == [2, 2, 1, 1]
    cluster.seeds = [2]
    assert cluster.run_until(lambda: cluster.machines[0].node.alive == 3, 120.0)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("lookup", [0.0, 0.1, 1.0])
def test_a_seed_is_retried_while_it_and_all_remembered_peers_are_down(seed, lookup):
    """The name server answers before or after the old addresses have refused the connection."""
    cluster = settled(4, seed)
    answer = cluster._deliver_resolved_seeds
    cluster._deliver_resolved_seeds = lambda *found: cluster.call_later(lookup, answer, *found)
    down(cluster, range(4))
    cluster.seeds = [0]
    up(cluster, [3])
    cluster.run(60.0)
    up(cluster, [0])
    assert cluster.run_until(lambda: cluster.machines[3].node.alive == 2, 20.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_join_command_during_the_backoff_does_not_stop_the_retries(seed):
    cluster = Cluster(2, Settings.lan(), seed=seed)
    cluster.start([1])
    cluster.crash(0)
    cluster.run(4.0)
    for _ in range(3):
        cluster.execute(cluster.machines[1], cluster.machines[1].node.join(cluster.now))
        cluster.run(0.5)
    cluster.run(60.0)
    cluster.restart(0)
    assert cluster.run_until(cluster.is_converged, 20.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_halves_that_ran_separately_merge_when_all_nodes_start_together(seed):
    cluster = settled(4, seed)
    down(cluster, range(4))
    for half in ([0, 1], [2, 3]):
        up(cluster, half)
        cluster.run(30.0)
        assert [cluster.machines[index].node.alive for index in half] == [2, 2]
        down(cluster, half)
    up(cluster, range(4))
    assert cluster.run_until(cluster.is_converged, 60.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_halves_started_during_a_partition_merge_when_the_partition_heals(seed):
    cluster = settled(8, seed)
    down(cluster, range(8))
    cluster.partition(range(4), range(4, 8))
    up(cluster, range(8))
    cluster.run(600.0)
    assert {machine.node.alive for machine in cluster.machines} == {4}
    cluster.heal()
    assert cluster.run_until(cluster.is_converged, 60.0)


@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_reunites_after_a_partition_even_if_each_side_has_removed_the_other(seed):
    """Without seeds, the nodes know only addresses of dead members, whose rows have already been removed."""
    settings = Settings.lan(reap_after=120.0, forget_after=3600.0)
    cluster = Cluster.established(8, settings, seed=seed, record=b"record")
    cluster.run(5.0)
    cluster.partition(range(4), range(4, 8))
    cluster.run(400.0)
    assert [len(list(machine.node.members())) for machine in cluster.machines] == [4] * 8
    cluster.heal()
    assert cluster.run_until(cluster.is_converged, 60.0)
    assert cluster.run_until(
        lambda: all(cluster.section_seen_by(one, other) is not None for one in range(8) for other in range(8)), 10.0
    )


def test_stored_peer_address_that_never_answers_is_eventually_dropped_and_no_longer_pinged():
    cluster = settled(3, 1, reap_after=300.0, forget_after=900.0)
    down(cluster, range(3))
    up(cluster, [0, 1])
    lost = cluster.machines[2].address
    assert cluster.run_until(lambda: lost in cluster.machines[0].node.snapshot(), 60.0)
    cluster.run(cluster.settings.forget_after + 120.0)
    assert lost not in cluster.machines[0].node.snapshot()
    sent = []
    cluster.tap = lambda _machine, _data, to: sent.append(to)
    cluster.run(300.0)
    assert lost not in sent


@pytest.mark.parametrize("seed", SEEDS)
def test_node_without_a_working_seed_rejoins_when_a_member_pings_it(seed):
    """Node 1 returns, but its seed is gone. Node 2 lists it as dead, and finds it by a ping instead of a stream."""
    cluster = Cluster(3, Settings.lan(), seed=seed)
    cluster.start(within=1.0)
    assert cluster.run_until(cluster.is_converged, 10.0)
    cluster.leave(0)
    cluster.crash(1)
    cluster.run(60.0)
    cluster.restart(1, forgetful=True)
    assert cluster.run_until(lambda: cluster.machines[2].node.alive == 2, 60.0)
    assert cluster.run_until(lambda: cluster.machines[1].node.joined, 20.0)
