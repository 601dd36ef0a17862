import pytest
from shoal.gossip.values.effects import Note


def conflicts(kit, senders, listener=1):
    """Returns the conflicts that a node logs. Each second it hears one (number, generation), all at one address."""
    node, effects = kit.node(listener), []
    for at, (number, generation) in enumerate(senders):
        effects += node.receive(kit.gossip(number, generation=generation), kit.address(3), float(at))
    return [each.fields for each in effects if isinstance(each, Note) and each.event == "node.address_conflict"]


def test_two_nodes_that_take_turns_at_one_address_are_logged_once_a_minute(kit):
    first, _ = conflicts(kit, [(3, 1), (4, 1)] * 50)
    assert {first["node"], first["other"]} == {kit.id(3).hex(), kit.id(4).hex()}
    assert first["address"] == "10.0.0.3:7931"


def test_a_node_logs_another_one_that_claims_its_own_address(kit):
    (found,) = conflicts(kit, [(4, 1)] * 10, listener=3)
    assert {found["node"], found["other"]} == {kit.id(3).hex(), kit.id(4).hex()}


@pytest.mark.parametrize(
    "senders",
    [
        pytest.param([(number, 1) for number in range(3, 20) for _ in range(2)], id="a new id at each start"),
        pytest.param([(3, 1), (4, 1), (3, 1), (4, 1), (4, 1)], id="a late packet of the ended process"),
        pytest.param([(3 + start % 2, 1 + start) for start in range(20)], id="two systems on one machine"),
    ],
)
def test_nodes_that_use_one_address_in_succession_are_not_logged_as_a_conflict(kit, senders):
    assert conflicts(kit, senders) == []
