"""What one round concludes from its answers, and how long it waits for the direct ack."""

import pytest
from shoal.gossip import ConnectionRefused, TimedOut
from shoal.gossip.detection.probe_round import ProbeRound, add_rtt_sample, direct_ack_timeout

from ..rig import Rig

RESET = ConnectionRefused(closed=True)


def probe(**state):
    return ProbeRound(request_id=1, target=b"target", generation=1, sent_at=10.0, was_silent=False, **state)


@pytest.mark.parametrize(
    ("relays", "nacks", "tcp_asked", "tcp", "has_failed"),
    [
        ("ab", "ab", True, TimedOut(), True),
        ("ab", "ab", False, None, True),
        ("ab", "ab", True, None, False),
        ("ab", "ab", True, b"ack", False),
        ("ab", "a", True, RESET, False),
        ("", "", True, RESET, False),
    ],
)
def test_probe_fails_early_only_after_all_indirect_pings_and_the_tcp_ping_have_failed(
    relays, nacks, tcp_asked, tcp, has_failed
):
    assert (
        probe(relays=set(relays), nacks=set(nacks), tcp_outcome=tcp).have_indirect_probes_failed(tcp_asked=tcp_asked)
        is has_failed
    )


def test_tcp_reset_counts_as_a_closed_port_only_if_the_udp_ping_went_unanswered():
    assert probe(tcp_outcome=RESET).is_connection_refused(last_contact=10.0)
    assert not probe(tcp_outcome=RESET).is_connection_refused(last_contact=10.1)
    assert not probe(tcp_outcome=RESET, send_failed=True).is_connection_refused(last_contact=0.0)


def test_round_trip_time_estimate_uses_the_same_smoothing_as_tcp():
    assert add_rtt_sample(None, 8.0) == (8.0, 4.0)
    assert add_rtt_sample((8.0, 4.0), 24.0) == (10.0, 7.0)


@pytest.mark.parametrize(
    ("own", "of_all", "interval", "seconds"),
    [
        pytest.param(None, None, 10.0, 0.5, id="nothing measured"),
        pytest.param(None, (0.3, 0.1), 10.0, 0.7, id="the round trips of others"),
        pytest.param((0.2, 0.05), (0.3, 0.1), 10.0, 0.4, id="the member's own"),
        pytest.param((0.001, 0.0), None, 10.0, 0.1, id="lower bound"),
        pytest.param((5.0, 0.0), None, 10.0, 2.0, id="upper bound"),
        pytest.param((5.0, 0.0), None, 2.0, 1.5, id="time is left for relays"),
    ],
)
def test_ack_timeout_grows_with_the_round_trip_time_and_the_local_health_penalty(kit, own, of_all, interval, seconds):
    rig = Rig(kit, probe_interval=interval)
    rig.entry(2).rtt, rig.core.rtt = own, of_all
    assert direct_ack_timeout(rig.core, rig.entry(2)) == pytest.approx(seconds)
    rig.core.health.raise_score()
    assert direct_ack_timeout(rig.core, rig.entry(2)) == pytest.approx(2 * seconds)
