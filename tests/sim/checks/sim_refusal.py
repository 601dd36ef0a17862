"""Checks how nodes interpret refused packets, such as TCP resets (protocol property P15).

If a machine refuses packets because its agent has died, the other nodes should declare the agent dead quickly. A
refusal from a firewall, or during a short restart, must not cause a node to be declared dead.
"""

from __future__ import annotations

from shoal.gossip import ChangeKind
from sim_checks import established_cluster, require, require_no_deaths


def crash_times(seed, *, count=64, crashes=4, **cluster_options):
    """Kills `crashes` agents one after another, and measures how fast the other nodes detect each crash.

    Returns a pair for each crash: the seconds until the first node suspected the agent, and the seconds until the last
    node declared the agent dead.
    """
    cluster = established_cluster(count, seed, **cluster_options)
    cluster.run(10.0)
    delays = []
    for victim in range(10, 10 + crashes):
        cluster.run(cluster.rng.random())
        cluster.crash(victim)
        crashed_at = cluster.now
        cluster.run(20.0)
        death_times = cluster.first_seen_times(ChangeKind.FAILED, victim)
        unaware_nodes = {machine.index for machine in cluster.running_machines()} - set(death_times)
        require(not unaware_nodes, "P15 all nodes notice a crash", unaware_nodes)
        suspicion_times = cluster.first_seen_times(ChangeKind.SUSPECTED, victim)
        delays.append((min(suspicion_times.values()) - crashed_at, max(death_times.values()) - crashed_at))
    return delays


def killed_agent_is_dead_soon(seed, *, count=32):
    """Checks that all nodes declare a killed agent dead within 4.5 s after the first node suspects it.

    The time is not measured from the kill, because the delay until the first ping is random.
    """
    times = crash_times(seed, count=count, crashes=2)
    require(max(last - first for first, last in times) <= 4.5, "P15 a killed agent is shown dead soon", times)


def silent_machine_gets_the_full_suspicion(seed, *, count=32):
    """Checks that a machine that loses power is suspected for more than 4.5 s before it is declared dead.

    Failure detection has a fast path for a machine that refuses packets, which shows that its agent has crashed. A
    machine that is merely silent must not take that path.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    victim = 7
    cluster.power_off(victim)
    cluster.run(30.0)
    first_suspected_at = min(cluster.first_seen_times(ChangeKind.SUSPECTED, victim).values())
    death_times = cluster.first_seen_times(ChangeKind.FAILED, victim)
    require(set(death_times) == set(range(count)) - {victim}, "P14 all nodes notice it", death_times)
    suspected_seconds = min(death_times.values()) - first_suspected_at
    require(
        suspected_seconds > 4.5, "P15 a silent machine does not count as one that refuses packets", suspected_seconds
    )


def filters_make_no_node_dead(seed, *, count=64, share=1.0, seconds=60.0, both=False, tracking=True):
    """Checks that a firewall that rejects gossip packets does not get any node declared dead.

    The firewall is on machine 0, and rejects the fraction `share` of the other nodes. With `both`, those nodes also
    reject the packets of machine 0. With `tracking`, the firewalls are stateful, and let replies in.
    """
    cluster = established_cluster(count, seed)
    cluster.run(5.0)
    others = range(1, 1 + max(1, round(share * (count - 1))))
    cluster.partitions.reject(others, [0], tracking=tracking)
    if both:
        cluster.partitions.reject([0], others, tracking=tracking)
    cluster.run(seconds)
    require_no_deaths(cluster, "P15 a filter makes no node dead")


def restarted_agent_is_never_dead(seed, *, count=64, away=2.0):
    """Checks that an agent that crashes and is restarted `away` seconds later is never declared dead.

    Three agents are restarted in turn, and every other node must report each restart.
    """
    cluster = established_cluster(count, seed)
    cluster.seeds = [0]
    cluster.run(5.0)
    for victim in (5, 6, 7):
        cluster.crash(victim)
        cluster.run(away)
        cluster.restart(victim)
        cluster.run(8.0)
    require_no_deaths(cluster, "P15 a restarted agent is never shown dead")
    restart_reports = {(event.observer, event.subject) for event in cluster.changes_of_kind(ChangeKind.REPLACED)}
    require(len(restart_reports) >= 3 * (count - 1), "P15 all nodes see the replacement", len(restart_reports))
    require(cluster.is_converged(), "P15 all nodes are alive again")
