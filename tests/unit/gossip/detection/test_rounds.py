"""The steps of a probe round, one rule at a time: its relays, the answers that count, and the evidence to accuse."""

import pytest
from shoal.gossip import Ask, ChangeKind, Rank, Send, Vitals
from shoal.gossip.detection.sweep import FAILURES_TO_START
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PAYLOAD_BYTES
from shoal.gossip.wire.messages import MemberRow, MessageItems, Nack, Ping, PingRequest, VitalsItem

from ..rig import NO_SUMMARY, Rig


class Rounds(Rig):
    """Runs rounds against chosen targets."""

    @property
    def prober(self):
        return self.parts.prober

    def begin(self, target=2, now=1.0):
        self.prober._start_round(self.kit.id(target), now)
        return self.prober.running_round(self.sent(Ping)[-1].request_id)

    def nack(self, probe, relay, now):
        self.hear_from(relay, now)
        self.prober.on_nack(Nack(probe.request_id, self.kit.speaker(relay), 0, MessageItems()), now)

    def fail(self, probe, *, witnesses=1):
        """Lets both deadlines pass. Only so many relays send a nack."""
        self.prober.start_indirect_probe(probe.request_id, probe.sent_at + 0.5)
        for relay in sorted(probe.relays)[:witnesses]:
            self.nack(probe, relay[0], probe.sent_at + 0.9)
        self.prober.end_unacked_round(probe.request_id, probe.sent_at + 1.0)

    def start_sweep(self):
        for _ in range(FAILURES_TO_START + 1):
            self.prober._sweep.on_probe_failed()

    @property
    def accusations(self):
        return self.core.counters["accusations"]


@pytest.fixture
def rig(kit):
    return Rounds(kit)


@pytest.mark.parametrize(
    ("health", "asked_at", "left"), [(0, 1.25, 0.5), (0, 1.75, 0.25), (0, 3.0, 0.0), (1, 1.5, 1.0), (1, 2.5, 0.5)]
)
def test_indirect_pings_get_four_fifths_of_the_remaining_probe_time(rig, health, asked_at, left):
    rig.core.health.raise_score(health)
    rig.prober.start_indirect_probe(rig.begin().request_id, asked_at)
    assert rig.delays(Purpose.ROUND) == [ask.within for ask in rig.emitted(Ask)] == [left]
    assert [request.wait_ms for request in rig.sent(PingRequest)] == [800 * left] * 3


def test_the_timeout_in_a_ping_request_is_capped_at_16_bits(kit):
    rig = Rounds(kit, probe_interval=60.0, probe_timeout=20.0)
    rig.core.health.raise_score(8)
    rig.prober.start_indirect_probe(rig.begin().request_id, 2.0)
    assert rig.sent(PingRequest)[0].wait_ms == 0xFFFF


def test_node_asks_recently_active_members_to_send_its_indirect_pings(kit):
    rig = Rounds(kit, range(2, 30))
    for number, heard_at in {2: 20.0, 9: 20.0, 8: 19.5, 7: 18.5, 6: 10.5, 5: 9.5}.items():
        rig.hear_from(number, heard_at)
    rig.hear_of(9, Rank.SUSPECT)
    rig.prober.start_indirect_probe(rig.begin(now=20.0).request_id, 20.0)
    assert rig.receivers(PingRequest) in ([8, 7, 6], [8, 6, 7])


def test_node_requests_indirect_pings_from_members_known_only_by_gossip_as_a_last_resort(kit):
    rig = Rounds(kit, ())
    for number in (2, 3, 4, 5):
        rig.hear_of(number)
    rig.prober.start_indirect_probe(rig.begin().request_id, 1.5)
    assert sorted(rig.receivers(PingRequest)) == [3, 4, 5]


def test_piggybacked_updates_fill_pings_and_ping_requests_up_to_one_datagram(kit, rig):
    rig.core.record_observed_address(kit.address(66))
    rig.node.set_vitals(Vitals(), 0.0)
    for number in range(10, 60):
        rig.hear_of(number)
        rig.parts.vitals.merge_vitals(VitalsItem(kit.id(number), 1000, 0.0, Vitals(counter=1).pack()), 0.0)
    rig.prober.start_indirect_probe(rig.begin().request_id, 1.5)
    sizes = [len(each.data) - kit.frames.overhead for each in rig.emitted(Send)]
    assert PAYLOAD_BYTES - 60 < min(sizes) <= max(sizes) <= PAYLOAD_BYTES


def test_a_member_without_an_address_is_not_pinged(kit):
    rig = Rounds(kit, ())
    rig.add_without_address(2)
    rig.prober.start_next_probes(1.0)
    rig.prober.ping_dead_member(rig.entry(2), 1.0)
    assert (rig.parts.diagnostic_pings.send_ping(kit.id(2), 1.0, full=False), rig.sent()) == (None, [])


def test_probe_ends_without_a_suspicion_if_the_target_is_removed(kit, rig):
    early, late = rig.begin(2), rig.begin(3)
    rig.prober.start_indirect_probe(late.request_id, 1.5)
    for probe in (early, late):
        rig.core.table.remove(probe.target, 1.5)
        rig.fail(probe)
    assert (early.is_done, late.is_done, rig.accusations) == (True, True, 0)


@pytest.mark.parametrize(
    ("sender", "generation", "ends"), [(2, 1000, True), (2, 1001, True), (2, 999, False), (3, 1000, False)]
)
def test_probe_ignores_an_ack_from_another_node_or_from_an_earlier_run_of_the_target(
    kit, rig, sender, generation, ends
):
    probe = rig.begin()
    rig.prober.on_ack(rig.ack(sender, probe.request_id, generation=generation), kit.address(2), 1.1)
    assert probe.is_done is ends


@pytest.mark.parametrize(("sender", "offset", "counts"), [(2, 0, True), (3, 0, False), (2, 1, False)])
def test_tcp_ping_ignores_an_ack_with_the_wrong_sender_or_request_id(kit, rig, sender, offset, counts):
    request = rig.begin().request_id
    reply = kit.frames.wrap(wire.pack_probe_header(wire.ACK, request + offset, kit.speaker(sender), 0, NO_SUMMARY))
    assert (rig.prober.on_tcp_ping_outcome(request, reply, 1.6) is not None) is counts


def test_udp_failure_and_udp_recovery_of_a_member_each_emit_one_event(kit, rig):
    for now in (1.0, 2.0):
        probe = rig.begin(now=now)
        probe.tcp_outcome = b"ack"
        rig.fail(probe)
    for now in (3.0, 4.0):
        rig.prober.on_ack(rig.ack(2, rig.begin(now=now).request_id), kit.address(2), now)
    assert rig.changes() == [ChangeKind.UDP_BROKEN, ChangeKind.UDP_WORKS]


@pytest.mark.parametrize(("health", "delay", "is_measured"), [(0, 9.5, True), (0, 10.0, False), (1, 19.5, True)])
def test_ack_that_arrives_too_late_does_not_update_the_round_trip_time(kit, rig, health, delay, is_measured):
    rig.core.health.raise_score(health)
    probe = rig.begin()
    rig.prober.start_next_probes(1.0 + delay)
    rig.prober.on_ack(rig.ack(2, probe.request_id), kit.address(2), 1.0 + delay)
    assert rig.entry(2).rtt == ((delay, delay / 2) if is_measured else None)


def test_unsolicited_nack_does_not_make_the_probed_member_a_suspect(rig):
    probe = rig.begin()
    rig.nack(probe, 7, 1.2)
    rig.fail(probe, witnesses=0)
    assert rig.accusations == 0


@pytest.mark.parametrize("news", [{"rank": Rank.LEFT}, {"generation": 1001}])
def test_node_does_not_suspect_a_member_that_left_or_restarted_during_the_probe(rig, news):
    probe = rig.begin()
    rig.hear_of(2, **news)
    rig.fail(probe)
    assert rig.accusations == 0


@pytest.mark.parametrize(("quiet_until", "accusations"), [(2.0, 1), (2.1, 0)])
def test_node_suspects_nobody_just_after_its_own_process_was_paused(rig, quiet_until, accusations):
    rig.core.no_accusations_until = quiet_until
    rig.fail(rig.begin())
    assert (rig.accusations, rig.core.counters["accusations of a refusal"]) == (accusations, 0)


@pytest.mark.parametrize(("silence", "accusations"), [(7.5, 0), (8.0, 1)])
def test_cut_off_node_waits_twice_the_minimum_suspicion_timeout_before_suspecting_a_peer(kit, silence, accusations):
    rig = Rounds(kit, [2])
    rig.core.health.isolated = True
    rig.fail(rig.begin(now=silence - 1))
    assert rig.accusations == accusations


@pytest.mark.parametrize(("suspects", "accusations"), [((), 0), ((2,), 0), ((3,), 1), ((2, 3), 1)])
def test_node_needs_a_nack_to_suspect_a_member_as_long_as_a_third_node_is_alive(kit, suspects, accusations):
    rig = Rounds(kit, [2, 3])
    for number in suspects:
        rig.hear_of(number, Rank.SUSPECT)
    rig.fail(rig.begin(), witnesses=0)
    assert rig.accusations == accusations


@pytest.mark.parametrize(
    ("unconfirmed", "rank", "is_sweeping", "witnesses", "accusations"),
    [
        pytest.param(4, Rank.ALIVE, False, 1, 1, id="below the limit"),
        pytest.param(5, Rank.ALIVE, False, 1, 0, id="at the limit"),
        pytest.param(5, Rank.SUSPECT, False, 1, 1, id="confirms another accuser"),
        pytest.param(5, Rank.ALIVE, True, 1, 1, id="a sweep with a witness"),
        pytest.param(5, Rank.ALIVE, True, 0, 0, id="a sweep without a witness"),
    ],
)
def test_node_stops_suspecting_more_members_at_its_limit_of_unconfirmed_suspicions(
    rig, unconfirmed, rank, is_sweeping, witnesses, accusations
):
    for number in range(10, 10 + unconfirmed):
        rig.hear_of(number, Rank.SUSPECT, accusers=(1,))
    rig.hear_of(2, rank)
    if is_sweeping:
        rig.start_sweep()
    rig.fail(rig.begin(now=20.0), witnesses=witnesses)
    assert rig.accusations == accusations


@pytest.mark.parametrize(("is_called", "heard_at", "accusations"), [(True, 1.1, 0), (True, 1.0, 1), (False, 1.1, 1)])
def test_mass_failure_check_does_not_suspect_a_member_that_sent_any_packet_during_the_probe(
    rig, is_called, heard_at, accusations
):
    probe = rig.begin()
    probe.is_roll_call = is_called
    rig.hear_from(2, heard_at)
    rig.fail(probe)
    assert rig.accusations == accusations


@pytest.mark.parametrize(("is_called", "nack_at", "accusations"), [(True, 6.5, 1), (True, 7.0, 0), (False, 3.0, 0)])
def test_mass_failure_check_accepts_a_nack_up_to_three_probe_intervals_late(kit, is_called, nack_at, accusations):
    rig = Rounds(kit, probe_interval=2.0)
    probe = rig.begin()
    probe.is_roll_call = is_called
    rig.fail(probe, witnesses=0)
    for relay in (3, 4):
        rig.nack(probe, relay, nack_at)
    assert rig.accusations == accusations


@pytest.mark.parametrize(
    ("is_called", "rank", "calls"), [(True, Rank.SUSPECT, 1), (True, Rank.ALIVE, 0), (False, Rank.SUSPECT, 0)]
)
def test_mass_failure_check_runs_again_if_probing_a_suspect_returned_no_nack(rig, is_called, rank, calls):
    rig.hear_of(2, rank)
    probe = rig.begin()
    probe.is_roll_call = is_called
    rig.fail(probe, witnesses=0)
    assert len(rig.delays(Purpose.ROLL_CALL)) == calls


@pytest.mark.parametrize(("witnesses", "heard_at", "change"), [(0, 1.0, 0), (0, 1.1, 3), (1, 1.0, 1), (3, 1.0, -3)])
def test_missing_nacks_add_a_local_health_penalty_only_if_other_packets_still_arrive(rig, witnesses, heard_at, change):
    rig.core.health.raise_score(4)
    probe = rig.begin()
    rig.core.health.record_contact(heard_at)
    rig.fail(probe, witnesses=witnesses)
    assert rig.node.health == 4 + change


def test_repeatedly_missing_nack_adds_a_local_health_penalty_only_if_the_member_sent_other_packets(rig):
    for now, health in [(1.0, 3), (3.0, 4)]:
        probe = rig.begin(now=now)
        rig.hear_from(3, now + 0.1)
        rig.fail(probe, witnesses=0)
        assert rig.node.health == health


def test_missing_nack_from_a_suspected_member_adds_no_local_health_penalty(rig):
    probe = rig.begin()
    rig.prober.start_indirect_probe(probe.request_id, 1.5)
    rig.hear_of(5, Rank.SUSPECT)
    rig.fail(probe)
    assert rig.node.health == 0


@pytest.mark.parametrize(("now", "witnesses", "is_sweeping"), [(30.5, 1, True), (30.0, 1, False), (30.5, 0, False)])
def test_node_starts_extra_probing_after_nine_failed_probes_of_long_silent_members(rig, now, witnesses, is_sweeping):
    for _ in range(9):
        assert not rig.prober._sweep.is_running
        rig.fail(rig.begin(now=now), witnesses=witnesses)
    rig.prober.start_next_probes(40.0)
    assert (rig.core.counters["probes of a sweep"] == 1) is is_sweeping


@pytest.mark.parametrize(("now", "goes_on"), [(1.0, True), (40.0, False)])
def test_ack_from_a_recently_active_member_does_not_stop_the_extra_probing_of_silent_members(kit, rig, now, goes_on):
    rig.start_sweep()
    rig.prober.on_ack(rig.ack(2, rig.begin(now=now).request_id), kit.address(2), now)
    assert rig.prober._sweep.is_running is goes_on


@pytest.mark.parametrize(
    ("is_sweeping", "now", "rows", "relays"), [(True, 40.0, 0, 1), (True, 1.0, 1, 3), (False, 40.0, 1, 3)]
)
def test_extra_probe_of_a_long_silent_member_requests_only_one_indirect_ping(rig, is_sweeping, now, rows, relays):
    if is_sweeping:
        rig.start_sweep()
    rig.hear_of(7)
    rig.prober.start_indirect_probe(rig.begin(now=now).request_id, now + 0.5)
    assert (len(rig.sent(Ping)[0].items.rows), len(rig.sent(PingRequest))) == (rows, relays)


def test_nack_with_an_unknown_request_id_is_ignored(kit, rig):
    rig.prober.on_nack(Nack(12345, kit.speaker(3), 0, MessageItems()), 1.0)
    assert rig.core.take_effects() == []


def test_missing_nacks_add_no_local_health_penalty_before_the_node_has_received_any_packet(kit):
    rig = Rounds(kit, ())
    for number in (2, 3):
        rig.hear_of(number)
    rig.fail(rig.begin(), witnesses=0)
    assert rig.node.health == 0


def test_mass_failure_check_ignores_a_late_nack_once_the_target_has_acked(kit, rig):
    probe = rig.begin()
    probe.is_roll_call = True
    rig.fail(probe, witnesses=0)
    rig.prober.on_ack(rig.ack(2, probe.request_id), None, 2.1)
    rig.nack(probe, 3, 2.2)
    assert rig.accusations == 0


def test_node_expects_no_nack_from_a_member_after_sending_the_indirect_ping_request_failed(kit, rig):
    probe = rig.begin()
    rig.prober.start_indirect_probe(probe.request_id, 1.5)
    rig.prober.on_send_error(kit.address(3))
    assert probe.relays == {kit.id(4), kit.id(5)}


def test_probe_ends_if_the_targets_address_becomes_unknown(kit, rig):
    probe = rig.begin()
    rig.parts.member_updater.merge_row(MemberRow(kit.status(2, incarnation=1)._replace(address=None)), kit.id(3), 1.2)
    rig.prober.start_indirect_probe(probe.request_id, 1.5)
    assert (probe.is_done, rig.sent(PingRequest)) == (True, [])


def fail_unsent(rig, now, *, witnesses=1):
    """Runs a failed round whose ping to member 2 could not be sent."""
    probe = rig.begin(now=now)
    rig.prober.on_send_error(rig.kit.address(2))
    rig.fail(probe, witnesses=witnesses)


@pytest.mark.parametrize(("interval", "later", "accusations"), [(1.0, 14.5, 0), (1.0, 15.0, 1), (2.0, 29.5, 0)])
def test_node_suspects_a_member_after_15_probe_intervals_of_send_errors(kit, interval, later, accusations):
    rig = Rounds(kit, probe_interval=interval)
    for now in (1.0, 5.0, 1.0 + later):
        fail_unsent(rig, now)
    assert rig.accusations == accusations


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_send_errors_do_not_count_against_a_member_unless_an_indirect_ping_returns_a_nack(rig, first, second):
    fail_unsent(rig, 1.0, witnesses=first)
    fail_unsent(rig, 30.0, witnesses=second)
    assert rig.accusations == 0


def test_single_send_error_does_not_confirm_another_nodes_suspicion(rig):
    rig.hear_of(2, Rank.SUSPECT)
    fail_unsent(rig, 1.0)
    assert rig.accusations == 0


def ack_over_tcp(rig):
    probe = rig.begin(now=5.0)
    probe.tcp_outcome = b"the frame of an ack"
    rig.fail(probe)


SIGNS_OF_LIFE = {
    "packet": lambda rig: rig.hear_from(2, 5.0),
    "relayed ack": lambda rig: rig.prober.on_ack(rig.ack(2, rig.begin(now=5.0).request_id), None, 5.5),
    "ack over TCP": ack_over_tcp,
    "refutation": lambda rig: rig.hear_of(2, incarnation=1, now=5.0),
    "restart": lambda rig: rig.hear_of(2, generation=2000, now=5.0),
}


@pytest.mark.parametrize("sign", SIGNS_OF_LIFE)
def test_sign_of_life_restarts_the_grace_period_of_a_member_with_send_errors(rig, sign):
    fail_unsent(rig, 1.0)
    SIGNS_OF_LIFE[sign](rig)
    fail_unsent(rig, 30.0)
    assert rig.accusations == 0
    fail_unsent(rig, 45.0)
    assert rig.accusations == 1
