"""Reactions of a node to claims about itself."""

from __future__ import annotations

from random import Random

import pytest
from shoal.gossip import Changed, ChangeKind, Conflict, Identity, Node, Note, Persist, Rank, Send, State, Token
from shoal.gossip.values.effects import Purpose
from shoal.gossip.values.member import INCARNATION_ROLLOVER
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.messages import Ack, GossipMessage, MemberRow, Ping


@pytest.fixture
def node(kit, told) -> Node:
    node = kit.node(1)
    for number in (2, 3, 9):
        told(node, kit.row(number))
    return node


def of(effects, kind):
    return [effect for effect in effects if isinstance(effect, kind)]


@pytest.mark.parametrize("rank", [Rank.SUSPECT, Rank.DEAD])
@pytest.mark.parametrize("claimed", [0, 7])
def test_suspected_node_immediately_gossips_a_higher_incarnation(kit, told, node, rank, claimed):
    effects = told(node, kit.row(1, rank, incarnation=claimed), now=5.0)
    assert node.me.incarnation == claimed + 1
    gossip = kit.opened(effects, GossipMessage)
    assert len(gossip) == 4
    assert gossip[-1][1] == kit.address(9), "the accuser gets the refutation directly"
    assert all(kit.row(1, incarnation=claimed + 1) in m.items.rows for m, _ in gossip)
    assert node.health == 1


def test_a_member_that_repeats_an_already_refuted_suspicion_is_corrected_at_most_once_a_second(kit, told, node):
    told(node, kit.row(1, Rank.SUSPECT, incarnation=4), now=1.0)
    old = kit.row(1, Rank.SUSPECT, incarnation=2)
    for now, responder in ((2.5, 1), (2.6, 0), (3.6, 1)):
        sent = kit.opened(told(node, old, now=now), GossipMessage)
        assert [to for _, to in sent] == [kit.address(9)] * responder
        assert all(kit.row(1, incarnation=5) in m.items.rows for m, _ in sent)


def test_the_immediate_gossip_of_refutations_is_rate_limited(kit, told, node):
    bursts = [
        len(kit.opened(told(node, kit.row(1, Rank.DEAD, incarnation=incarnation), now=5.0), GossipMessage))
        for incarnation in range(10)
    ]
    assert node.me.incarnation == 10
    assert sum(bursts) <= 4 * 3 + 1


def test_node_gossips_nothing_while_checking_for_a_duplicate_of_its_id(kit, told, node):
    told(node, kit.row(5), now=5.0)
    assert len(node._parts.broadcaster)
    told(node, kit.row(1, incarnation=3)._replace(section_versions=()), now=5.0)
    assert node._core.is_checking_identity
    assert node._parts.broadcaster.take_broadcasts(1000) == []
    assert not kit.opened(node.publish(1, b"record", 5.1), GossipMessage)


def test_a_node_that_changes_its_address_gossips_a_new_incarnation(kit, node):
    effects = node.move(("::ffff:10.0.0.77", 9000), 5.0)
    assert node.me.address == ("10.0.0.77", 9000)
    assert node.me.incarnation == 1
    assert kit.opened(effects, GossipMessage)
    assert node.move(("10.0.0.77", 9000), 6.0) == []


def test_a_node_reports_its_own_refutation_and_address_change_as_events(kit, told, node):
    changes = [effect.what for effect in told(node, kit.row(1, Rank.SUSPECT)) if isinstance(effect, Changed)]
    changes += [effect.what for effect in node.move(("10.0.0.77", 9000), 5.0) if isinstance(effect, Changed)]
    assert changes == [ChangeKind.REFUTED, ChangeKind.ADDRESS]


def test_node_ignores_a_death_report_about_its_older_incarnation_or_earlier_run(kit, told, node):
    told(node, kit.row(1, Rank.DEAD, incarnation=4))
    assert told(node, kit.row(1, Rank.DEAD, incarnation=4)) == []
    assert told(node, kit.row(1, Rank.DEAD, generation=999, incarnation=50)) == []
    assert node.me.incarnation == 5


def test_node_persists_a_higher_restart_counter_when_suspected_at_the_maximum_incarnation(kit, told, node):
    effects = told(node, kit.row(1, Rank.SUSPECT, incarnation=(1 << 31) - 1))
    assert of(effects, Persist)[0].identity.generation == 1001
    assert [note.event for note in of(effects, Note)] == ["identity.challenged"]
    assert (node.me.generation, node.me.incarnation) == (1001, 0)


@pytest.mark.parametrize(
    "status",
    [
        {"generation": 1007},
        {"rank": Rank.LEFT},
        {"incarnation": 3},
        {"rank": Rank.DEAD, "generation": 1007},
    ],
)
def test_a_node_that_hears_of_its_own_id_at_another_address_pings_that_address(kit, told, node, status):
    elsewhere = kit.row(1, **status)
    elsewhere = elsewhere._replace(status=elsewhere.status._replace(address=("10.0.0.77", 7931)))
    effects = told(node, elsewhere, now=5.0)
    ((ping, to),) = kit.opened(effects, Ping)
    assert to == ("10.0.0.77", 7931)
    assert (ping.target, ping.target_generation) == (kit.id(1), status.get("generation", 1000))
    assert told(node, elsewhere, now=5.1) == []  # one check at a time


def check(kit, told, node, **status):
    elsewhere = kit.row(1, **status)
    elsewhere = elsewhere._replace(status=elsewhere.status._replace(address=("10.0.0.77", 7931)))
    ((ping, _),) = kit.opened(told(node, elsewhere, now=5.0), Ping)
    return ping


def reply(kit, ping, boot_id: bytes, generation: int) -> bytes:
    from shoal.gossip.wire import items

    header = wire.pack_probe_header(wire.ACK, ping.request_id, kit.speaker(1, generation=generation), 0, ping.summary)
    return kit.frames.wrap(header + items.pack_boot_id(boot_id))


ECHOES = [
    ({"generation": 1007}, (1008, 0)),
    ({"rank": Rank.LEFT}, (1001, 0)),
    ({"incarnation": 3}, (1000, 4)),
]


@pytest.mark.parametrize(("status", "version"), ECHOES)
def test_node_overrides_gossip_that_lists_it_at_another_address_if_nobody_answers_there(
    kit, told, node, status, version
):
    ping = check(kit, told, node, **status)
    effects = node.wake(Token(Purpose.IDENTITY_CHECK, number=ping.request_id), 6.0)
    assert (node.me.generation, node.me.incarnation) == version
    assert bool(of(effects, Persist)) is (version[0] > 1000)


@pytest.mark.parametrize(("status", "version"), ECHOES)
def test_node_overrides_gossip_that_lists_it_at_another_address_if_that_address_leads_to_itself(
    kit, told, node, status, version
):
    ping = check(kit, told, node, **status)
    node.receive(reply(kit, ping, kit.identity(1).boot_id, 1000), ("10.0.0.77", 7931), 5.1)
    assert (node.me.generation, node.me.incarnation) == version


def test_node_adds_its_address_to_its_gossip_after_peers_listed_a_wrong_address(kit, told, node):
    """Otherwise a node with IPv4 and IPv6 would get the wrong address again with each new incarnation."""
    ping = check(kit, told, node)
    effects = node.receive(reply(kit, ping, kit.identity(1).boot_id, 1000), ("10.0.0.77", 7931), 5.1)
    assert node.me.incarnation == 1
    sent = kit.opened(effects, GossipMessage)
    assert sent
    assert {message.items.address for message, _ in sent} == {node.me.address}


def test_loser_of_a_node_id_conflict_takes_a_new_id(kit, told, node):
    ping = check(kit, told, node, generation=1007)
    effects = node.receive(reply(kit, ping, b"\xff" * 8, 1007), ("10.0.0.77", 7931), 5.1)
    (conflict,) = of(effects, Conflict)
    (persist,) = of(effects, Persist)
    assert conflict.old_node_id == kit.id(1)
    assert conflict.new_node_id == persist.identity.node_id == node.identity.node_id == node.me.node_id != kit.id(1)
    assert effects.index(persist) < min(i for i, e in enumerate(effects) if isinstance(e, Send))
    assert node.me.state is State.ALIVE


def test_winner_of_a_node_id_conflict_keeps_its_id(kit, told, node):
    ping = check(kit, told, node, incarnation=3)
    effects = node.receive(reply(kit, ping, b"\x00" * 8, 1000), ("10.0.0.77", 7931), 5.1)
    assert of(effects, Conflict) == [Conflict(kit.id(1), None, ("10.0.0.77", 7931))]
    assert node.identity.node_id == kit.id(1)
    assert node.me.incarnation == 4


def test_a_ping_from_the_same_node_id_is_acked_with_the_boot_id(kit, node):
    other = kit.node(1, generation=1007)
    other._core.identity = Identity(node_id=kit.id(1), generation=1007, boot_id=b"othertwo")
    header = node._core.pack_probe_header(wire.PING, 5, 0.0)
    ping = kit.frames.wrap(header + wire.pack_ping_target(kit.id(1), 1007, Rank.ALIVE, 0))
    ((ack, to),) = kit.opened(other.receive(ping, kit.address(1), 1.0), Ack)
    assert (ack.items.boot_id, to) == (b"othertwo", kit.address(1))


@pytest.mark.parametrize("rank", [Rank.LEFT, Rank.SUSPECT])
def test_flood_of_forged_statuses_causes_at_most_four_disk_writes(kit, told, node, rank):
    """Each new generation is written to disk. A push of 8000 such rows once blocked an agent for half a minute."""
    effects = []
    for turn in range(1000):
        forged = kit.status(1, rank, generation=node.identity.generation, incarnation=INCARNATION_ROLLOVER)
        effects += told(node, MemberRow(forged._replace(address=None)), now=5.0 + turn / 10_000)
    assert 0 < len(of(effects, Persist)) <= 4
    told(node, MemberRow(forged._replace(address=None)), now=7.0)
    assert node.identity.generation > forged.generation


def test_node_takes_a_new_id_if_gossip_shows_its_restart_counter_at_the_maximum(kit, told, node):
    echo = kit.row(1, generation=(1 << 63) - 1)
    echo = echo._replace(status=echo.status._replace(address=None))
    told(node, echo)
    assert node.identity.node_id != kit.id(1)


def test_a_leaving_node_does_not_refute_a_report_of_its_death(kit, told, node):
    node.leave(1.0)
    told(node, kit.row(1, Rank.DEAD, incarnation=9), now=1.1)
    assert (node.me.state, node.me.incarnation) == (State.LEFT, 0)


def test_incarnation_restarts_at_the_configured_initial_value_after_a_rollover(kit, told, node):
    marked = type(node)(node.identity, node.settings, Random(1), advertise=node.address)
    marked.begin_at_incarnation(500, 0.0)
    marked.start(0.0)
    assert marked.me.incarnation == 500
    told(marked, kit.row(1, Rank.SUSPECT, incarnation=500))
    assert marked.me.incarnation == 501
    told(marked, kit.row(1, Rank.SUSPECT, incarnation=INCARNATION_ROLLOVER))
    assert (marked.me.generation, marked.me.incarnation) == (node.me.generation + 1, 500)
