"""The roll call, and the hold on verdicts while a split heals. The node under test is number 1."""

from __future__ import annotations

from collections import Counter

import pytest
from shoal.gossip import ChangeKind, Rank, State, Wake
from shoal.gossip.membership.roll_call import MAX_TARGETS, RollCall
from shoal.gossip.values.effects import Purpose, Token
from shoal.gossip.values.timing import suspicion_timeout
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.messages import GossipMessage, Ping, PingRequest, TableSummary

from ..rig import Rig

COUNT = 60
OTHERS = (51, 52, 53)  # three accusers


@pytest.fixture
def node(kit, told):
    node = kit.node(1)
    for number in range(2, COUNT + 1):
        told(node, kit.row(number), sender=number)
    return node


@pytest.fixture
def suspect(kit, told, node):
    def suspect(number, now, accusers=OTHERS[:1], **status):
        return told(node, kit.row(number, Rank.SUSPECT, accusers=accusers, **status), now=now)

    return suspect


def wakes(effects, purpose):
    return [each for each in effects if isinstance(each, Wake) and each.token.purpose is purpose]


def pinged(kit, effects):
    return [ping.target[0] for ping, _ in kit.opened(effects, Ping)]


def call(node, now):
    return node.wake(Token(Purpose.ROLL_CALL), now)


def state(kit, node, number):
    return node.member(kit.id(number)).state


def receive_ack(kit, node, request, now):
    ack = wire.pack_probe_header(wire.ACK, request, kit.speaker(2), 0, TableSummary(0, bytes(8), 0, 0, 0))
    node.receive(kit.frames.wrap(ack), kit.address(2), now)


def receive_nack(kit, node, request, relay, now):
    nack = wire.pack_message(wire.NACK, kit.speaker(int(relay[0].rpartition(".")[2])), request_id=request)
    node.receive(kit.frames.wrap(nack), relay, now)


def test_suspicion_of_a_distant_member_makes_a_node_probe_the_next_three_nodes_by_id_at_once(kit, node, suspect):
    (timer,) = wakes(suspect(40, 10.0), Purpose.ROLL_CALL)
    assert timer.after == 0
    assert pinged(kit, node.wake(timer.token, 10.0)) == [2, 3, 4]


def test_mass_failure_check_probes_one_more_member_for_each_missing_ack_up_to_a_limit(kit, node, suspect):
    suspect(40, 10.0)
    effects = call(node, 10.0)
    for effect in effects:  # the list grows
        if wakes([effect], Purpose.DIRECT):
            effects += node.wake(effect.token, 10.5)
    assert Counter(pinged(kit, effects)) == dict.fromkeys(range(2, 2 + MAX_TARGETS), 2)


@pytest.mark.parametrize(("is_acked", "shown"), [(True, State.ALIVE), (False, State.SUSPECT)])
def test_mass_failure_check_does_not_suspect_a_member_that_answers_the_second_ping(kit, node, suspect, is_acked, shown):
    suspect(40, 10.0)
    request = wakes(call(node, 10.0), Purpose.DIRECT)[0].token.number
    effects = node.wake(Token(Purpose.DIRECT, number=request), 10.5)
    (second,) = (ping for ping, to in kit.opened(effects, Ping) if to == kit.address(2))
    if is_acked:
        receive_ack(kit, node, second.request_id, 10.6)
    receive_nack(kit, node, request, kit.opened(effects, PingRequest)[0][1], 10.8)
    node.wake(Token(Purpose.ROUND, number=request), 11.0)
    assert state(kit, node, 2) is shown
    assert node._core.rtt is None, "its ack is no round trip of 0.6 s"


def test_mass_failure_check_skips_suspects_that_need_no_further_confirmation(kit, node, told, suspect):
    suspect(2, 10.0, OTHERS)
    suspect(3, 10.0, (1,))
    told(node, kit.row(4, Rank.DEAD), now=10.0)
    suspect(5, 10.0)
    assert pinged(kit, call(node, 10.0)) == [5, 6, 7]


def test_suspicions_in_quick_succession_share_one_mass_failure_check(node, suspect):
    suspect(40, 10.0)
    call(node, 10.0)
    timers = wakes([*suspect(41, 10.5), *suspect(42, 10.6)], Purpose.ROLL_CALL)
    assert [timer.after for timer in timers] == [1.5]


def test_death_report_alone_starts_no_mass_failure_check(kit, node, told):
    assert not wakes(told(node, kit.row(40, Rank.DEAD), now=10.0), Purpose.ROLL_CALL)


def test_mass_failure_check_probes_only_suspects_with_nearby_ids_after_recent_false_alarms(kit, node, told, suspect):
    suspect(40, 10.0, OTHERS)
    told(node, kit.row(40, incarnation=1), now=10.0)
    assert not pinged(kit, call(node, 10.0))
    suspect(41, 10.5)
    told(node, kit.row(41, incarnation=1), now=11.0)
    suspect(3, 11.5)
    suspect(30, 11.5)
    assert pinged(kit, call(node, 12.0)) == [3]


def test_mass_failure_check_probes_nobody_just_after_a_local_pause(kit, node, suspect):
    suspect(40, 10.0)
    node.lagged(3.0, 13.0)
    assert not pinged(kit, call(node, 13.0))


@pytest.mark.parametrize(("accusers", "is_held"), [(OTHERS, True), (OTHERS[:2], False)])
def test_node_delays_declaring_a_suspect_dead_when_another_confirmed_suspect_proves_alive(
    kit, node, told, suspect, accusers, is_held
):
    (timer,) = wakes(suspect(40, 0.0, OTHERS), Purpose.SUSPICION)
    suspect(41, 0.0, accusers)
    told(node, kit.row(41, incarnation=1), now=timer.after - 0.5)
    again = wakes(node.wake(timer.token, timer.after), Purpose.SUSPICION)
    assert state(kit, node, 40) is (State.SUSPECT if is_held else State.DEAD)
    assert [each.after for each in again] == pytest.approx([1.5] if is_held else [])
    node.wake(timer.token, timer.after + 1.5)
    assert state(kit, node, 40) is State.DEAD


def test_false_alarms_about_other_members_extend_a_suspicion_only_up_to_the_maximum_timeout(kit, node, told, suspect):
    (timer,) = wakes(suspect(40, 0.0, OTHERS), Purpose.SUSPICION)
    second = 0
    while state(kit, node, 40) is State.SUSPECT and second < 100:
        second += 1
        suspect(41, second, OTHERS, incarnation=second)
        told(node, kit.row(41, incarnation=second + 1), now=second)
        node.wake(timer.token, second)
    assert second == pytest.approx(suspicion_timeout(node.settings, COUNT, 0), abs=1)


def test_false_alarms_about_other_members_do_not_extend_the_suspicion_of_a_closed_port(kit, node, told, suspect):
    (timer,) = wakes(suspect(40, 0.0, OTHERS, refused=OTHERS), Purpose.SUSPICION)
    suspect(41, 0.0, OTHERS)
    told(node, kit.row(41, incarnation=1), now=timer.after - 0.5)
    node.wake(timer.token, timer.after)
    assert state(kit, node, 40) is State.DEAD


def test_node_warns_the_members_that_it_suspects_when_another_confirmed_suspect_proves_alive(kit, node, told, suspect):
    for number, accusers in ((2, (1, 51, 52)), (3, (1,)), (4, OTHERS), (40, OTHERS), (41, OTHERS)):
        suspect(number, 0.0, accusers)
    warnings = kit.opened(told(node, kit.row(40, incarnation=1), now=5.0), GossipMessage)
    assert [(to, gossip.items.rows[0].status.node_id) for gossip, to in warnings] == [
        (kit.address(number), kit.id(number)) for number in (2, 3)
    ]
    assert not kit.opened(told(node, kit.row(41, incarnation=1), now=5.1), GossipMessage)


@pytest.mark.parametrize(
    ("nack_at", "is_acked", "shown"),
    [(11.5, False, State.SUSPECT), (11.5, True, State.ALIVE), (13.5, False, State.ALIVE)],
)
def test_mass_failure_check_still_suspects_a_member_if_the_nack_is_slightly_late(
    kit, node, suspect, nack_at, is_acked, shown
):
    suspect(40, 10.0)
    request = wakes(call(node, 10.0), Purpose.DIRECT)[0].token.number
    _, relay = kit.opened(node.wake(Token(Purpose.DIRECT, number=request), 10.5), PingRequest)[0]
    node.wake(Token(Purpose.ROUND, number=request), 11.0)
    assert state(kit, node, 2) is State.ALIVE
    if is_acked:
        receive_ack(kit, node, request, 11.2)
    receive_nack(kit, node, request, relay, nack_at)
    assert state(kit, node, 2) is shown


def called(roll_call, now):
    roll_call.choose_targets(now)
    return [node_id[0] for node_id in roll_call.remaining_targets]


def test_mass_failure_checks_are_spaced_by_the_probe_interval_and_the_local_health_penalty(kit):
    rig = Rig(kit, probe_interval=3.0)
    rig.core.health.raise_score()
    rig.parts.prober.start_roll_call(10.0)
    rig.hear_of(2, Rank.SUSPECT, accusers=(9,), now=11.0)
    assert rig.delays(Purpose.ROLL_CALL) == [11.0]


@pytest.mark.parametrize(("refutations", "now", "first_called"), [(2, 13.5, 3), (1, 13.5, 2), (2, 14.0, 2)])
def test_mass_failure_check_skips_healthy_members_if_a_quarter_of_the_suspects_just_refuted(
    kit, refutations, now, first_called
):
    rig = Rig(kit)
    roll_call = RollCall(rig.core)
    rig.core.changes[ChangeKind.REFUTED] = 100
    roll_call.choose_targets(10.0)
    for number in range(3, 11):
        rig.hear_of(number, Rank.SUSPECT)
    rig.core.changes[ChangeKind.REFUTED] += refutations
    assert called(roll_call, now)[0] == first_called


def test_mass_failure_check_probes_nobody_while_the_node_is_cut_off_or_leaving(kit):
    rigs = resumed, isolated, leaving, checking = [Rig(kit) for _ in range(4)]
    resumed.core.no_accusations_until = 1.0
    isolated.core.health.isolated = leaving.core.is_leaving = checking.core.is_checking_identity = True
    for rig in rigs:
        rig.hear_of(2, Rank.SUSPECT)
    assert [called(RollCall(rig.core), 1.0) for rig in rigs] == [[2, 3, 4, 5], [], [], []]


def test_mass_failure_check_skips_a_member_that_was_removed_meanwhile(kit):
    rig = Rig(kit, range(2, 7))
    rig.hear_of(2, Rank.SUSPECT)
    rig.parts.prober.start_roll_call(1.0)
    rig.core.table.remove(kit.id(5), 1.1)
    rig.parts.prober.start_indirect_probe(rig.sent(Ping)[0].request_id, 1.5)
    assert rig.receivers(Ping) == [2, 3, 4, 6, 2]
