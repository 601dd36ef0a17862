"""Views become current soon after a fault: a gap in a link, a partition among many deaths, a timeout during a join."""

import statistics
from random import Random

import pytest
from shoal.gossip import Rank, SectionKind, Settings, TimedOut
from shoal.gossip.simulator.cluster import Cluster
from shoal.gossip.simulator.shared_tables import BaseTable, SharedTableNode
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.member import MemberStatus
from shoal.gossip.wire.messages import MemberRow

RUNTIMES = SectionKind.RUNTIMES


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("count", [3, 12])
def test_an_update_lost_in_a_link_gap_arrives_although_other_nodes_keep_changing(count, seed):
    cluster = Cluster.established(count, Settings.lan(), seed=seed)
    for step in range(80):
        cluster.call_later(step / 4, cluster.publish_directly, 2, bytes([step]), RUNTIMES)
    cluster.publish_directly(1, b"serving", RUNTIMES)
    cluster.run(5)
    cluster.partition(range(1, count))
    cluster.publish_directly(1, b"stopped", RUNTIMES)
    cluster.run(3)
    cluster.heal()
    assert cluster.run_until(lambda: cluster.section_seen_by(0, 1, RUNTIMES).payload == b"stopped", 6)


def tell_of_deaths(cluster, count, age):
    for number in range(count):
        row = MemberRow(MemberStatus(cluster.rng.randbytes(16), 1, 0, Rank.DEAD, (f"10.200.0.{number}", 7931)))
        for machine in cluster.machines:
            machine.node._parts.member_updater.merge_row(
                row, row.status.node_id, machine.clock.local_time(cluster.now), age
            )


def seconds_to_heal(seed, deaths, age):
    cluster = Cluster.established(6, Settings.lan(), seed=seed)
    cluster.partition(range(4), range(4, 6))
    cluster.run(80)
    tell_of_deaths(cluster, deaths, age)
    cluster.heal()
    began = cluster.now
    assert cluster.run_until(cluster.is_converged, 900, every=1)
    return cluster.now - began


def test_a_partition_heals_soon_despite_many_earlier_dead_members():
    assert statistics.median(seconds_to_heal(seed, 250, age=3600) for seed in range(3)) <= 20


def test_a_partition_heals_although_other_members_have_died_since_it_began():
    assert seconds_to_heal(1, 8, age=0) <= 400


def passive_cluster(count):
    """Returns members with four sections each. They answer, but never probe, which keeps thousands cheap."""
    cluster = Cluster(count, Settings.lan(), seed=1)
    sections = dict.fromkeys((SectionKind.RECORD, SectionKind.KEYS, SectionKind.CLAIMS, RUNTIMES), bytes(400))
    base = BaseTable((machine.identity, machine.address, sections) for machine in cluster.machines)
    for each in cluster.machines:
        each.node = SharedTableNode(each.identity, cluster.settings, Random(each.index), base, advertise=each.address)
        each.node.start(each.clock.local_time(0.0))
    return cluster


@pytest.mark.big
@pytest.mark.parametrize(("count", "timeouts", "seconds"), [(5000, 1, 8), (1500, 3, 60)])
def test_join_completes_although_fetching_a_page_of_the_member_table_times_out(count, timeouts, seconds, monkeypatch):
    cluster = passive_cluster(count)
    joiner, ask, pages = cluster.add(), cluster._start_tcp_request, []

    def lose_second_page(machine, effect):
        if effect.token.purpose is Purpose.JOIN:
            pages.append(effect)
            if 1 < len(pages) <= 1 + timeouts:
                cluster.call_later(effect.within, time_out, effect.token)
                return
        ask(machine, effect)

    def time_out(token):
        cluster.execute(joiner, joiner.node.answered(token, TimedOut(), joiner.clock.local_time(cluster.now)))

    def is_complete():
        return sum(len(entry.sections) == 4 for entry in joiner.node._core.table) == count

    monkeypatch.setattr(cluster, "_start_tcp_request", lose_second_page)
    cluster.start([joiner.index])
    assert cluster.run_until(is_complete, seconds, every=1)
    assert len(pages) > timeouts
