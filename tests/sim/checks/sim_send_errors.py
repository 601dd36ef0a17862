"""Faults in which sends fail on the sender's machine. Each takes a cluster from `sim_mass_failure.at_rest`."""

from __future__ import annotations

from shoal.gossip import ChangeKind
from sim_mass_failure import all_show


def everyone(cluster):
    return range(len(cluster.machines))


def withdraw_both_ways(cluster, one_side, other_side):
    cluster.send_errors.withdraw_routes(one_side, other_side)
    cluster.send_errors.withdraw_routes(other_side, one_side)


def link_down(cluster):
    """One machine loses its link. The others still send to it, without an error."""
    cluster.send_errors.withdraw_routes([0], everyone(cluster))
    cluster.partitions.block_inbound([0])


def link_down_in_mesh(cluster):
    """One machine loses its link, and all others lose their route to it."""
    withdraw_both_ways(cluster, [0], everyone(cluster))


def link_down_in_half_of_mesh(cluster):
    """One machine loses its link, and half of the others lose their route to it."""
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
    """The ping over TCP cannot make up for a datagram that was not sent."""
    all_buffers_often_full(cluster)
    cluster.partitions.block_streams(everyone(cluster))


def false_deaths(cluster, fault, seconds):
    """Applies a fault for some seconds. Returns how often a node was declared dead, summed over all observers."""
    cluster.observed_changes.clear()
    fault(cluster)
    cluster.run(seconds)
    assert any(machine.node.counters["sends failed"] for machine in cluster.machines)
    cluster.send_errors.clear()
    cluster.heal()
    cluster.run(5.0)  # rounds that began during the fault can still accuse
    assert cluster.run_until(lambda: all_show(cluster, len(cluster.machines)), 120.0)
    return len(cluster.changes_of_kind(ChangeKind.FAILED))


def power_off_in_mesh(cluster, victims):
    """Machines lose power, and all others lose their routes to them."""
    cluster.send_errors.withdraw_routes(everyone(cluster), victims)
    for victim in victims:
        cluster.power_off(victim)
