"""Simulates faults in which sending a packet fails with a local error, such as a missing route or a full buffer.

Each fault is a function that takes a cluster built by `sim_mass_failure.at_rest`.
"""

from __future__ import annotations

from shoal.gossip import ChangeKind
from sim_mass_failure import all_show


def everyone(cluster):
    return range(len(cluster.machines))


def withdraw_both_ways(cluster, one_side, other_side):
    cluster.send_errors.withdraw_routes(one_side, other_side)
    cluster.send_errors.withdraw_routes(other_side, one_side)


def link_down(cluster):
    """Disconnects machine 0, so that its sends fail. Packets to machine 0 are dropped without an error."""
    cluster.send_errors.withdraw_routes([0], everyone(cluster))
    cluster.partitions.block_inbound([0])


def link_down_in_mesh(cluster):
    """Disconnects machine 0 as in a mesh VPN: sends fail with an error both from and to machine 0."""
    withdraw_both_ways(cluster, [0], everyone(cluster))


def link_down_in_half_of_mesh(cluster):
    """Disconnects machine 0. Only half of the other machines get an error when they send to machine 0."""
    link_down(cluster)
    cluster.send_errors.withdraw_routes(everyone(cluster)[1::2], [0])


def vpn_down_between_sites(cluster):
    withdraw_both_ways(cluster, everyone(cluster)[::2], everyone(cluster)[1::2])


def vpn_down_everywhere(cluster):
    cluster.send_errors.withdraw_routes(everyone(cluster), everyone(cluster))


def one_buffer_full(cluster):
    cluster.send_errors.fill_buffers([0])


def all_buffers_often_full(cluster):
    cluster.send_errors.fill_buffers(everyone(cluster), share=0.5)


def buffers_often_full_without_tcp(cluster):
    """Makes half of all UDP sends fail, and blocks TCP so that the fallback ping over TCP cannot hide the failures."""
    all_buffers_often_full(cluster)
    cluster.partitions.block_streams(everyone(cluster))


def false_deaths(cluster, fault, seconds):
    """Applies `fault(cluster)` for `seconds`, and then repairs the cluster and waits until it has recovered.

    Returns how often a node was declared dead, summed over all observing nodes.
    """
    cluster.observed_changes.clear()
    fault(cluster)
    cluster.run(seconds)
    assert any(machine.node.counters["sends failed"] for machine in cluster.machines)
    cluster.send_errors.clear()
    cluster.heal()
    # Keep running, because a probe that began during the fault can still fail and raise a suspicion.
    cluster.run(5.0)
    assert cluster.run_until(lambda: all_show(cluster, len(cluster.machines)), 120.0)
    return len(cluster.changes_of_kind(ChangeKind.FAILED))


def power_off_in_mesh(cluster, victims):
    """Powers off the machines with the indexes `victims`, and removes the routes to them, as a mesh VPN would."""
    cluster.send_errors.withdraw_routes(everyone(cluster), victims)
    for victim in victims:
        cluster.power_off(victim)
