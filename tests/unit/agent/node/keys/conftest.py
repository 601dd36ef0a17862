"""Key managers of several agents, between which the tests deliver the sections."""

from random import Random

import pytest
from shoal.agent.node.state.directory import StateDirectory
from shoal.gossip import KeyRing, Member, Section, State
from shoal.gossip.values.member import SectionKind
from shoal.gossip.wire.items import section_digest

from tests.unit.agent.node.blocking import BlockingKeys

OLD = b"\1" * 32


class Cluster:
    """Nodes with one-byte numbers. `spread` delivers the section of each node to all running nodes."""

    def __init__(self):
        self.nodes, self.sections, self.states = {}, {}, {}

    def add(self, number, *keys, state=None):
        def publish(payload):
            held = self.sections.get(number)
            if held is None or held.payload != payload:
                version = 1 if held is None else held.version + 1
                self.sections[number] = Section(1, version, section_digest(payload), payload)

        node = BlockingKeys(KeyRing.of(keys or (OLD,)), "shoal", Random(number), state=state)
        node.connect(local_node_id=lambda: bytes([number]) * 16, members=self.members, publish=publish)
        self.nodes[number], self.states[number] = node, State.ALIVE
        node.publish_key_report()
        return node

    def members(self):
        return (self.member(number, self.states[number]) for number in self.nodes)

    def member(self, number, state):
        return Member(
            node_id=bytes([number]) * 16, generation=1, incarnation=0, address=("10.0.0.1", number),
            state=state, since=0.0, sections={SectionKind.KEYS: self.sections[number]},
            vitals=None, vitals_at=None, udp_broken=False,
        )  # fmt: skip

    def tell_forged(self, payload):
        """Delivers this section to all nodes, as from a member 9 that an attacker controls."""
        version = self.sections[9].version + 1 if 9 in self.sections else 1
        self.sections[9] = Section(1, version, section_digest(payload), payload)
        for node in self.nodes.values():
            node.handle_key_report(self.member(9, State.ALIVE))

    def spread(self):
        for _ in range(4):
            for number, node in self.nodes.items():
                if self.states[number] is State.ALIVE:
                    for member in list(self.members()):
                        node.handle_key_report(member)
                    node.recheck_refused_documents()
                    node.publish_key_report()

    def rings(self):
        """Returns the key ring of each node, after all sections have spread and removed keys have expired."""
        self.spread()
        for node in self.nodes.values():
            node.drop_removed_keys()
        self.spread()
        return [node.ring.keys for node in self.nodes.values()]


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def state(tmp_path):
    directory = StateDirectory(tmp_path / "state")
    yield directory
    directory.close()
