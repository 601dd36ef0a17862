"""Honest operators rotate keys while nodes are down, join, or get new key files. Every rotation ends, without alarm."""

from random import Random

import pytest
from shoal.gossip import State
from shoal.gossip.wire.keyring import key_id, key_text

FIRST = b"\1" * 32


class Memory(dict):
    """A state directory without a disk."""

    exposed_names = ()
    load, save = dict.get, dict.__setitem__


class Operator:
    def __init__(self, cluster, chance):
        self.cluster, self.chance = cluster, chance
        self.files, self.disks = {}, {}
        self.key = FIRST
        for _ in range(3):
            self.add_node()

    def up(self):
        return [number for number, state in self.cluster.states.items() if state is State.ALIVE]

    def any_node(self):
        return self.cluster.nodes[self.chance.choice(self.up())]

    def start(self, number, *file):
        self.files[number] = file or self.files[number]
        self.cluster.add(number, *self.files[number], state=self.disks.setdefault(number, Memory()))
        self.cluster.spread()

    def add_node(self):
        self.start(len(self.files) + 1, self.key)

    def restart(self):
        self.start(self.chance.choice(self.up()))

    def replace_file(self):
        self.start(self.chance.choice(self.up()), self.key)

    def add_to_file(self):
        number = self.chance.choice(self.up())
        self.start(number, *dict.fromkeys((self.files[number][-1], self.key)))

    def chores(self):
        for chore in self.chance.choices((self.add_node, self.restart, self.replace_file, self.add_to_file), k=2):
            chore()

    def rotate(self, *, by_hand):
        """Rotates while one node is down. `by_hand`: the key is installed on each machine, as after a leak."""
        cluster, absent = self.cluster, self.chance.choice(self.up())
        cluster.states[absent] = State.LEFT
        self.key = self.chance.randbytes(32)
        text, new = key_text(self.key), key_id(self.key)
        for number in self.up() if by_hand else ():
            cluster.nodes[number].install(text, everywhere=False)
        self.any_node().rotate(*((None, new) if by_hand else (text, None)))
        cluster.spread()
        self.any_node().use(new)
        cluster.spread()
        self.chores()
        self.start(absent)
        if by_hand:
            cluster.nodes[absent].install(text, everywhere=False)
        assert {ring[0] for ring in cluster.rings()} == {self.key}
        node = self.any_node()
        for old in [key.id for key in node.key_distribution().keys if key.id != new]:
            node.remove(old)
            cluster.spread()
        assert set(cluster.rings()) == {(self.key,)}


@pytest.mark.parametrize("seed", range(15))
def test_key_rotations_complete_without_refusals_while_nodes_are_down_or_joining(cluster, seed):
    operator = Operator(cluster, Random(seed))
    for _ in range(3):
        operator.rotate(by_hand=operator.chance.random() < 0.4)
        operator.chores()
        assert [why for node in cluster.nodes.values() for why in node.refused_documents.values()] == []


def test_returning_node_receives_a_key_that_was_rotated_in_from_a_key_file(cluster):
    operator, new = Operator(cluster, Random(0)), b"\2" * 32
    cluster.states[3] = State.LEFT
    operator.start(1, FIRST, new)
    cluster.nodes[1].rotate(key_text(new), None)
    cluster.spread()
    cluster.nodes[1].use(key_id(new))
    operator.start(3)
    assert cluster.rings() == [(new, FIRST)] * 3
