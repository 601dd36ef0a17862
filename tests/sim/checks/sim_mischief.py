"""Injects random faults into a simulated cluster, to test that the nodes' member tables converge afterwards."""

from __future__ import annotations

from collections import Counter
from random import Random

from shoal.gossip import SectionKind
from shoal.gossip.simulator.cluster import Network
from shoal.gossip.values.member import SECTION_KIND_LIMIT

# Each type of gossiped data has a number, and no release uses this number yet. Tests publish data with it, to check
# that nodes store and relay types that they do not know.
UNKNOWN_KIND = SECTION_KIND_LIMIT - 1


class Mischief:
    """Injects random crashes, restarts, pauses, partitions and packet loss into a simulated cluster.

    At the time `until`, the faults stop: the network is then repaired, and the crashed nodes are restarted. `ended_at`
    is the time of that repair, and `done` counts the actions by kind.
    """

    def __init__(self, cluster, seed, *, until):
        self._cluster = cluster
        self._chance = Random(seed)
        self._until = until
        self.done = Counter()
        self.ended_at = None

    def begin(self):
        self._cluster.call_later(1 + 3 * self._chance.random(), self._perform_random_action)

    def _perform_random_action(self):
        """Performs one random action and schedules the next action, or repairs the cluster if the end time has come."""
        cluster, chance = self._cluster, self._chance
        if cluster.now >= self._until:
            self._repair_cluster()
            return
        # An action that is listed twice is twice as likely.
        acts = [
            self._crash,
            self._restart,
            self._leave,
            self._partition_at_random,
            self._block_one_way,
            self._block_udp,
            self._heal,
            self._publish,
            self._degrade_network,
            self._freeze,
            self._suspend,
            self._publish,
            self._restart,
        ]
        act = chance.choice(acts)
        self.done[act.__name__] += 1
        act()
        cluster.call_later(6 * chance.random(), self._perform_random_action)

    def _repair_cluster(self):
        cluster = self._cluster
        self.ended_at = cluster.now
        cluster.heal()
        cluster.network = Network()
        for machine in cluster.machines:
            if not machine.up and not machine.left:
                cluster.restart(machine.index)

    def _random_machine_indexes(self):
        """Returns the indexes of at least one and at most half of the machines, chosen at random."""
        indexes = range(len(self._cluster.machines))
        return self._chance.sample(indexes, 1 + self._chance.randrange(len(indexes) // 2))

    def _random_machine_index(self, *, up):
        """Returns the index of a random running (`up=True`) or stopped machine, or None if there is none."""
        found = [m.index for m in self._cluster.machines if m.up is up]
        return self._chance.choice(found) if found else None

    def _crash(self):
        index = self._random_machine_index(up=True)
        if index and len(self._cluster.running_machines()) > 3:
            (self._cluster.crash if self._chance.random() < 0.5 else self._cluster.power_off)(index)

    def _restart(self):
        index = self._random_machine_index(up=False)
        if index is not None:
            self._cluster.restart(index, moved=self._chance.random() < 0.3)

    def _leave(self):
        index = self._random_machine_index(up=True)
        if index and len(self._cluster.running_machines()) > 3 and self._chance.random() < 0.4:
            self._cluster.leave(index)

    def _partition_at_random(self):
        one = self._random_machine_indexes()
        self._cluster.partition(one, [i for i in range(len(self._cluster.machines)) if i not in one])

    def _block_one_way(self):
        self._cluster.partitions.block(self._random_machine_indexes(), self._random_machine_indexes())

    def _block_udp(self):
        self._cluster.partitions.block(self._random_machine_indexes(), self._random_machine_indexes(), streams=False)

    def _heal(self):
        self._cluster.heal()

    def _publish(self):
        index = self._random_machine_index(up=True)
        kind = self._chance.choice((SectionKind.RECORD, SectionKind.SCHEDULE, UNKNOWN_KIND))
        size = self._chance.choice((3, 440, 4000))
        if index is not None and not self._cluster.machines[index].node._core.is_leaving:
            self._cluster.publish(index, self._chance.randbytes(size), kind)

    def _degrade_network(self):
        loss = self._chance.choice((0.0, 0.05, 0.2, 0.4))
        self._cluster.network = Network(loss=loss, duplicated=0.1, reordered=0.1, max_reorder_delay=2.0)

    def _freeze(self):
        index = self._random_machine_index(up=True)
        if index is not None:
            self._cluster.freeze(index, min(8 * self._chance.random(), max(self._until - self._cluster.now, 0.1)))

    def _suspend(self):
        index = self._random_machine_index(up=True)
        if index is not None:
            self._cluster.suspend(index, min(20 * self._chance.random(), max(self._until - self._cluster.now, 0.1)))
