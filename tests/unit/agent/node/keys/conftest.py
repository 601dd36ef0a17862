"""A fake cluster for tests of how agents distribute and rotate their gossip encryption keys."""

from random import Random

import pytest
from shoal.agent.node.state.directory import StateDirectory
from shoal.gossip import KeyRing, Member, Section, State
from shoal.gossip.values.member import SectionKind
from shoal.gossip.wire.items import section_digest

from tests.unit.agent.node.blocking import BlockingKeys

OLD = b"\1" * 32


class Cluster:
    """Stands in for gossip between agents, so that tests can rotate encryption keys without a network.

    Each node runs the agent's real key manager. Nodes are identified by a number below 256, which indexes three dicts:

    - `nodes` holds each node's key manager.
    - `sections` holds the message in which each node tells the cluster which keys it has.
    - `states` holds each node's membership state, such as alive or dead.
    """

    def __init__(self):
        self.nodes, self.sections, self.states = {}, {}, {}

    def add(self, number, *keys, state=None):
        """Adds a node with these encryption keys (by default, the key `OLD`), and returns its key manager.

        `state` is the node's state directory, if it should store its keys on disk.
        """

        def publish(payload):
            """Stands in for the gossip layer when this node announces which encryption keys it has.

            The announcement is stored until `spread` delivers it. As in real gossip, its version number increases only
            when its content changes.
            """
            previous = self.sections.get(number)
            if previous is None or previous.payload != payload:
                version = 1 if previous is None else previous.version + 1
                self.sections[number] = Section(1, version, section_digest(payload), payload)

        node_id = bytes([number]) * 16
        key_manager = BlockingKeys(KeyRing.of(keys or (OLD,)), "shoal", Random(number), state=state)
        key_manager.connect(local_node_id=lambda: node_id, members=self.members, publish=publish)
        self.nodes[number] = key_manager
        self.states[number] = State.ALIVE
        key_manager.publish_key_report()
        return key_manager

    def members(self):
        return (self.member(number, self.states[number]) for number in self.nodes)

    def member(self, number, state):
        return Member(
            node_id=bytes([number]) * 16, generation=1, incarnation=0, address=("10.0.0.1", number),
            state=state, since=0.0, sections={SectionKind.KEYS: self.sections[number]},
            vitals=None, vitals_at=None, udp_broken=False,
        )  # fmt: skip

    def tell_forged(self, payload):
        """Simulates an attacker, node 9, who gossips `payload` to all nodes as its list of encryption keys."""
        version = self.sections[9].version + 1 if 9 in self.sections else 1
        self.sections[9] = Section(1, version, section_digest(payload), payload)
        for node in self.nodes.values():
            node.handle_key_report(self.member(9, State.ALIVE))

    def spread(self):
        """Simulates four rounds of gossip. In each, every live node learns which keys all nodes have announced."""
        for _ in range(4):
            for number, node in self.nodes.items():
                if self.states[number] is State.ALIVE:
                    for member in list(self.members()):
                        node.handle_key_report(member)
                    node.recheck_refused_documents()
                    node.publish_key_report()

    def rings(self):
        """Lets gossip converge and removed keys expire, and then returns the encryption keys of each node."""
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
