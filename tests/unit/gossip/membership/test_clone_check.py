"""Before it joins, a node asks a member where its id is known, and then asks who runs there."""

import attrs
import pytest
from shoal.gossip import ConnectionRefused, TimedOut
from shoal.gossip.membership.clone_check import CloneCheck

from ..rig import Rig


@pytest.fixture
def check(kit):
    return CloneCheck(kit.node(3)._core)


@pytest.mark.parametrize(("members", "address"), [((2, 3, 4), ("10.0.0.3", 7931)), ((2, 4), None)])
def test_member_answers_a_lookup_of_a_node_id_without_side_effects(kit, check, members, address):
    member = Rig(kit, members).node
    reply, effects = member.serve(check.lookup(member.address), kit.address(66), 1.0)
    assert (check.address_in(reply), effects) == (address, [])


@pytest.mark.parametrize(
    ("number", "boot_id", "is_original"),
    [(3, b"original", True), (3, bytes([3]) * 8, False), (4, b"stranger", False)],
    ids=["another process with this id", "this process", "another node"],
)
def test_node_detects_a_duplicate_of_itself_by_the_same_node_id_with_another_boot_id(
    kit, check, number, boot_id, is_original
):
    other = kit.node(number)
    other._core.identity = attrs.evolve(other.identity, boot_id=boot_id)
    reply, _ = other.serve(check.ping(other.address, 1.0), kit.address(66), 1.0)
    assert check.is_original(reply) is is_original


@pytest.mark.parametrize("outcome", [TimedOut(), ConnectionRefused(), b"junk"])
def test_duplicate_id_check_finds_no_duplicate_if_its_request_fails(check, outcome):
    assert (check.address_in(outcome), check.is_original(outcome)) == (None, False)
