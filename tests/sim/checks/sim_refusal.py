"""Checks how nodes interpret refused packets, such as TCP resets (protocol property P15).

If a machine refuses packets because its agent has died, the other nodes should declare the agent dead quickly. A
refusal from a firewall, or during a short restart, must not cause a node to be declared dead.
"""

from __future__ import annotations

from shoal.gossip import ChangeKind
from sim_checks import demand, rest


def crash_times(seed, *, count=64, crashes=4, **how):
    """Returns, for each crash, the seconds to the first suspicion and to the death on all nodes."""
    cluster = rest(count, seed, **how)
    cluster.run(10.0)
    times = []
    for victim in range(10, 10 + crashes):
        cluster.run(cluster.rng.random())
        cluster.crash(victim)
        at = cluster.now
        cluster.run(20.0)
        failed = cluster.first_seen_times(ChangeKind.FAILED, victim)
        missing = {machine.index for machine in cluster.running_machines()} - set(failed)
        demand(not missing, "P15 all nodes notice a crash", missing)
        times.append(
            (min(cluster.first_seen_times(ChangeKind.SUSPECTED, victim).values()) - at, max(failed.values()) - at)
        )
    return times


def killed_agent_is_dead_soon(seed, *, count=32):
    """Checks that all nodes declare a killed agent dead within 4.5 s after the first node suspects it.

    The time is not measured from the kill, because the delay until the first ping is random.
    """
    times = crash_times(seed, count=count, crashes=2)
    demand(max(last - first for first, last in times) <= 4.5, "P15 a killed agent is shown dead soon", times)


def silent_machine_gets_the_full_suspicion(seed, *, count=32):
    """Checks that a machine that loses power is declared dead only after being suspected for more than 4.5 s.

    The shorter timeout is reserved for a machine that actively refuses packets.
    """
    cluster = rest(count, seed)
    cluster.run(5.0)
    cluster.power_off(7)
    cluster.run(30.0)
    first = min(cluster.first_seen_times(ChangeKind.SUSPECTED, 7).values())
    failed = cluster.first_seen_times(ChangeKind.FAILED, 7)
    demand(set(failed) == set(range(count)) - {7}, "P14 all nodes notice it", failed)
    demand(
        min(failed.values()) - first > 4.5,
        "P15 a silent machine does not count as one that refuses packets",
        min(failed.values()) - first,
    )


def filters_make_no_node_dead(seed, *, count=64, share=1.0, seconds=60.0, both=False, tracking=True):
    """Checks that no node is declared dead while the firewall of machine 0 rejects a `share` of the other nodes.

    With `both`, those nodes also reject the packets of machine 0. With `tracking`, the firewalls are stateful, and let
    replies in.
    """
    cluster = rest(count, seed)
    cluster.run(5.0)
    others = range(1, 1 + max(1, round(share * (count - 1))))
    cluster.partitions.reject(others, [0], tracking=tracking)
    if both:
        cluster.partitions.reject([0], others, tracking=tracking)
    cluster.run(seconds)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P15 a filter makes no node dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )


def restarted_agent_is_never_dead(seed, *, count=64, away=2.0):
    """A supervisor restarts a crashed agent. No node may declare it dead."""
    cluster = rest(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    for victim in (5, 6, 7):
        cluster.crash(victim)
        cluster.run(away)
        cluster.restart(victim)
        cluster.run(8.0)
    demand(
        not cluster.changes_of_kind(ChangeKind.FAILED),
        "P15 a restarted agent is never shown dead",
        cluster.changes_of_kind(ChangeKind.FAILED)[:3],
    )
    replaced = {(h.observer, h.subject) for h in cluster.changes_of_kind(ChangeKind.REPLACED)}
    demand(len(replaced) >= 3 * (count - 1), "P15 all nodes see the replacement", len(replaced))
    demand(cluster.is_converged(), "P15 all nodes are alive again")
