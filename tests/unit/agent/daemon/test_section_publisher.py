"""The choice between direct updates and gossip, and who counts toward gossip's rate limit."""

from types import SimpleNamespace

import pytest
from shoal.agent.daemon.section_publisher import SectionPublisher
from shoal.agent.node.sections import encode_msgpack
from shoal.gossip import ChangeKind, SectionKind, State
from shoal.gossip.values.effects import Changed

CLAIMS, RECORD = SectionKind.CLAIMS, SectionKind.RECORD
LARGE = bytes(2000)


def member(name, version="0.7.0", claims=b"small", state=State.ALIVE):
    record = SimpleNamespace(payload=encode_msgpack([name, version]))
    sections = {RECORD: record, CLAIMS: SimpleNamespace(payload=claims, version=2)}
    return SimpleNamespace(node_id=name.encode(), state=state, sections=sections)


class FakeDriver:
    def __init__(self):
        me = member("me")
        self.node = SimpleNamespace(identity=me, me=me, can_publish_directly=lambda payload: len(payload) < 1000)
        self.node.use_batches = lambda is_on: setattr(self, "uses_batches", is_on)
        self.updates = SectionPublisher(self)

    def publish_section(self, _kind, _payload, *, directly):
        self.was_direct = directly

    def hear(self, member, section=None):
        self.updates.on_member_change(Changed(member.node_id, ChangeKind.SECTION, section), member)

    def is_direct(self):
        self.updates.publish(CLAIMS, b"small")
        return self.was_direct


@pytest.mark.parametrize("later", [member("old"), member("old", "0.6.0", state=State.DEAD)], ids=["upgraded", "dead"])
def test_updates_go_by_gossip_while_a_member_of_an_older_release_is_present(later):
    driver = FakeDriver()
    driver.hear(member("new"))
    assert driver.is_direct()
    driver.hear(member("old", "0.6.0", state=State.SUSPECT), RECORD)
    assert not driver.is_direct()
    for name in ("new", "old", "me"):
        driver.hear(member(name), CLAIMS)
    assert driver.updates.count_other_nodes_gossiping_claims() == 2
    driver.hear(later, RECORD)
    assert (driver.is_direct(), driver.updates.count_other_nodes_gossiping_claims()) == (True, 0)


@pytest.mark.parametrize("later", [member("old", "0.9.0"), member("old", state=State.DEAD)], ids=["upgraded", "dead"])
def test_updates_are_batched_only_while_all_live_members_support_batches(later):
    driver = FakeDriver()
    for heard, uses_batches in ((member("new", "0.10.0"), True), (member("old", "0.8.0"), False), (later, True)):
        driver.hear(heard, RECORD)
        assert (driver.uses_batches, driver.is_direct()) == (uses_batches, True)


def test_only_nodes_that_gossip_their_claims_count_toward_the_gossip_rate_limit():
    driver = FakeDriver()
    driver.hear(member("small"), CLAIMS)
    driver.hear(member("large", claims=LARGE), CLAIMS)
    assert driver.updates.count_other_nodes_gossiping_claims() == 0
    driver.node.me = member("me", claims=LARGE)
    assert driver.updates.count_other_nodes_gossiping_claims() == 1
