"""Which claims about itself a node answers, and how it checks whether another process has its id."""

import pytest
from shoal.gossip import ChangeKind, Conflict, Note, Persist, Rank
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.member import GENERATION_LIMIT, INCARNATION_ROLLOVER
from shoal.gossip.wire.messages import Ping, ReceiverStatus

from ..rig import Rig


@pytest.fixture
def rig(kit):
    return Rig(kit)


def version(rig):
    return rig.node.me.generation, rig.node.me.incarnation


def begin_check(rig, rank=Rank.ALIVE, *, at=66, **status):
    """Tells the node that its id runs at another address. Returns the request id of its ping."""
    rig.parts.refuter.refute_status(rig.kit.status(1, rank, **status)._replace(address=rig.kit.address(at)), 1.0)
    return rig.sent(Ping)[-1].request_id


@pytest.mark.parametrize(
    ("status", "is_answered", "after"),
    [
        ({"rank": Rank.DEAD, "generation": 999, "incarnation": 5}, False, (1000, 1)),
        ({"rank": Rank.DEAD}, False, (1000, 1)),
        ({"incarnation": 1}, False, (1000, 1)),
        ({"rank": Rank.DEAD, "incarnation": 1}, True, (1000, 2)),
        ({"incarnation": 5}, True, (1000, 6)),
        ({"rank": Rank.LEFT}, True, (1001, 0)),
        ({"generation": 1005}, True, (1006, 0)),
    ],
)
def test_node_skips_the_duplicate_id_check_if_the_gossip_about_itself_has_no_address(
    kit, rig, status, is_answered, after
):
    rig.parts.refuter.refute_status(kit.status(1, Rank.SUSPECT), 0.0)
    assert rig.parts.refuter.refute_status(kit.status(1, **status)._replace(address=None), 1.0) is is_answered
    assert version(rig) == after


@pytest.mark.parametrize(
    ("incarnation", "generation", "notes"), [(INCARNATION_ROLLOVER - 2, 1000, 0), (INCARNATION_ROLLOVER - 1, 1001, 1)]
)
def test_node_raises_its_restart_counter_when_suspected_at_the_maximum_incarnation(
    kit, rig, incarnation, generation, notes
):
    rig.parts.refuter.refute_status(kit.status(1, Rank.SUSPECT, incarnation=incarnation), 1.0)
    assert (rig.node.me.generation, len(rig.emitted(Note))) == (generation, notes)


@pytest.mark.parametrize("forged", [{"rank": Rank.LEFT}, {"rank": Rank.DEAD, "incarnation": INCARNATION_ROLLOVER}])
def test_forged_gossip_raises_the_restart_counter_at_most_four_times_a_second(rig, forged):
    answers = [
        rig.parts.refuter.refute_status(rig.core.me.status._replace(address=None, **forged), 1.0) for _ in range(5)
    ]
    assert (answers, len(rig.emitted(Persist))) == ([True] * 4 + [False], 4)


@pytest.mark.parametrize(
    ("target", "rank", "is_accused"), [(1, Rank.SUSPECT, True), (1, Rank.ALIVE, False), (3, Rank.SUSPECT, False)]
)
def test_node_refutes_the_suspicion_in_a_ping_only_if_the_ping_is_addressed_to_the_node(rig, target, rank, is_accused):
    ping = rig.ping(2, target=target, rank=rank)
    assert rig.parts.refuter.is_accused_by(ping) is is_accused
    rig.parts.refuter.refute_status_in_ping(ping, 1.0)
    assert (rig.changes() == [ChangeKind.REFUTED]) is is_accused


@pytest.mark.parametrize(
    ("generation", "rank", "refused", "incarnation", "health"),
    [
        (1000, Rank.SUSPECT, False, 1, 1),
        (1000, Rank.DEAD, True, 1, 0),
        (1000, Rank.LEFT, False, 0, 0),
        (1001, Rank.SUSPECT, False, 0, 0),
    ],
)
def test_node_refutes_the_suspicion_in_an_ack_only_if_it_concerns_the_current_run(
    rig, generation, rank, refused, incarnation, health
):
    rig.parts.refuter.refute_status_in_ack(
        rig.ack(2, receiver_status=ReceiverStatus(generation, 0, rank, refused)), 1.0
    )
    assert (version(rig), rig.node.health) == ((1000, incarnation), health)


def test_node_runs_only_one_duplicate_id_check_at_a_time(kit, rig):
    assert rig.parts.refuter.refute_status(kit.status(1, generation=1001), 1.0)
    assert not rig.parts.refuter.refute_status(kit.status(1, generation=1002), 1.0)
    assert (rig.delays(Purpose.IDENTITY_PING), rig.delays(Purpose.IDENTITY_CHECK)) == ([0.25, 0.5], [1.0])


def test_duplicate_id_check_ignores_timers_and_acks_with_an_outdated_request_id(rig):
    refutation = rig.parts.refuter

    def assert_ignored(request):
        rig.clear()
        refutation.send_identity_ping(request, 2.0)
        refutation.on_identity_check_unanswered(request, 2.0)
        assert not refutation.on_identity_check_ack(rig.ack(1, request), 2.0)
        assert rig.core.take_effects() == []

    request = begin_check(rig)
    assert_ignored(request + 1)
    refutation.on_identity_check_unanswered(request, 2.0)
    assert_ignored(request)


@pytest.mark.parametrize(
    ("sender", "boot_id", "conflicts", "keeps_id"),
    [
        pytest.param(1, b"\xff" * 8, 1, False, id="a clone with a greater boot id"),
        pytest.param(1, bytes(8), 1, True, id="a clone with a lower boot id"),
        pytest.param(1, b"\x01" * 8, 0, True, id="this process"),
        pytest.param(1, b"", 0, True, id="no boot id"),
        pytest.param(2, b"\xff" * 8, 0, True, id="another node"),
    ],
)
def test_duplicate_id_check_reports_a_conflict_only_if_a_clone_answers(kit, rig, sender, boot_id, conflicts, keeps_id):
    assert rig.parts.refuter.on_identity_check_ack(rig.ack(sender, begin_check(rig), boot_id=boot_id), 1.1)
    assert (len(rig.emitted(Conflict)), rig.node.me.node_id == kit.id(1)) == (conflicts, keeps_id)
    assert not rig.core.is_checking_identity


@pytest.mark.parametrize(
    ("status", "sends_address"),
    [({}, True), ({"at": 1, "incarnation": 5}, False), ({"generation": 1001}, False), ({"rank": Rank.LEFT}, False)],
)
def test_node_adds_its_address_to_packets_after_learning_that_peers_have_a_wrong_address(
    kit, rig, status, sends_address
):
    rig.parts.refuter.on_identity_check_unanswered(begin_check(rig, **status), 2.0)
    assert bool(rig.core.own_address_item()) is sends_address
    rig.parts.refuter.change_address(kit.address(77), 3.0)
    assert not rig.core.own_address_item()


@pytest.mark.parametrize(("refuted", "after"), [(9, (1000, 10)), (INCARNATION_ROLLOVER, (1001, 0))])
def test_duplicate_id_check_timeout_changes_nothing_if_the_node_has_already_refuted(kit, rig, refuted, after):
    request = begin_check(rig, incarnation=5)
    rig.parts.refuter.refute_status(kit.status(1, Rank.SUSPECT, incarnation=refuted), 1.5)
    rig.parts.refuter.on_identity_check_unanswered(request, 2.0)
    assert version(rig) == after


@pytest.mark.parametrize(("before", "after"), [(GENERATION_LIMIT - 2, GENERATION_LIMIT - 2), (GENERATION_LIMIT - 1, 1)])
def test_taking_a_new_node_id_resets_the_restart_counter_only_at_its_maximum(rig, before, after):
    rig.parts.refuter.advance_generation(before, 1.0)
    rig.parts.refuter.take_new_id(2.0)
    assert (version(rig), rig.changes()) == ((after, 0), [])


def test_a_refutation_is_gossiped_before_other_updates(kit, rig):
    rig.hear_of(7)
    rig.parts.refuter.refute_status(kit.status(1, Rank.SUSPECT), 1.0)
    assert rig.sent()[0].items.rows == (kit.row(1, incarnation=1), kit.row(7))
