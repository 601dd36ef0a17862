"""P5 and P6: packet loss alone makes no node dead, suspicions are as rare as calculated, and traffic is limited."""

from __future__ import annotations

from collections import Counter

import pytest
import sim_checks as checks
import sim_traffic
from shoal.gossip import ChangeKind, Settings
from shoal.gossip.detection.prober import Prober
from shoal.gossip.simulator.cluster import Network


def suspicions_per_probe(loss, relays=3):
    """Returns the probability that the direct ping fails, no relay returns an ack, and at least one returns a nack."""
    direct = 1 - (1 - loss) ** 2
    silent = 1 - (1 - loss) ** 4
    nack = (1 - loss) ** 2 * direct
    return direct * (silent**relays - (silent - nack) ** relays)


def p5(monkeypatch, count, seconds, seed):
    """Returns the numbers of probes and of their accusations, each by whether a roll call made the probe."""
    probes, accusations = Counter(), Counter()
    close, judge = Prober._close_round, Prober._suspect_if_justified

    def counted_close(self, probe):
        probes[probe.is_roll_call] += not probe.is_done
        close(self, probe)

    def counted_judge(self, probe, now):
        before = self._core.counters["accusations"]
        judge(self, probe, now)
        accusations[probe.is_roll_call] += self._core.counters["accusations"] - before

    monkeypatch.setattr(Prober, "_close_round", counted_close)
    monkeypatch.setattr(Prober, "_suspect_if_justified", counted_judge)
    settings = Settings.lan(tcp_fallback=False)
    cluster = checks.established_cluster(count, seed, settings=settings, network=Network(loss=0.1))
    cluster.recorded_kinds = frozenset({ChangeKind.FAILED})
    cluster.run(seconds)
    assert not cluster.changes_of_kind(ChangeKind.FAILED)
    return probes, accusations


def test_suspicion_rate_formula_predicts_64_per_10000_probes_at_10_percent_loss():
    assert suspicions_per_probe(0.1) == pytest.approx(6.4e-3, rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("count", [40, *(pytest.param(count, marks=pytest.mark.big) for count in (200, 1000))])
def test_p5_suspicions_at_10_percent_loss_are_as_rare_as_the_formula_predicts(monkeypatch, count):
    probes, accusations = p5(monkeypatch, count, 600.0, 5)
    print(probes, accusations)
    assert probes[False] > 0.8 * count * 600
    assert accusations[False] / probes[False] == pytest.approx(suspicions_per_probe(0.1), rel=0.2)
    # The second ping of a roll call fails one time in five.
    assert accusations[True] / probes[True] < suspicions_per_probe(0.1) / 2


@pytest.mark.parametrize(
    "profile", [Settings.lan, *(pytest.param(each, marks=pytest.mark.long) for each in (Settings.local, Settings.wan))]
)
def test_p5_no_node_is_declared_dead_under_packet_loss_in_any_profile(profile):
    checks.loss_makes_no_node_dead(3, settings=profile(), seconds=300.0)


@pytest.mark.parametrize("count", [4, 32, 256])
def test_p6_the_idle_traffic_of_a_node_does_not_depend_on_the_cluster_size(count):
    cluster = checks.established_cluster(count, 1)
    cluster.run(5.0)
    rates = sim_traffic.traffic(cluster, 20.0)
    octets, packets, streams = (sum(rate[column] for rate in rates) / count for column in range(3))
    assert octets <= sim_traffic.IDLE_BYTES
    assert packets <= sim_traffic.IDLE_PACKETS
    assert streams == 0
    assert octets == pytest.approx(211, abs=10)


@pytest.mark.parametrize(
    "fault",
    [*sim_traffic.FAULTS[:2], *(pytest.param(fault, marks=pytest.mark.long) for fault in sim_traffic.FAULTS[2:])],
    ids=lambda fault: fault.__name__,
)
def test_p6_traffic_is_bounded_during_each_fault_and_returns_to_idle_afterwards(fault):
    sim_traffic.is_bounded(6, fault=fault)
