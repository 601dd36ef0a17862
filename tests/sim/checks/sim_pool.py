"""Runs the cores of a pool's members in virtual time, one on each node, over a model of gossip.

Each node sees each other node's entries with a random delay, and learns of a death or a partition at its own time.
"""

import heapq
import itertools
import random
from dataclasses import dataclass, field

from shoal.agent.client.values import Worker
from shoal.agent.pool.core import EPOCH_RANDOM_BITS, MemberCore, minority_size
from shoal.agent.pool.plan import NO_HANDLE, UNHEALTHY, PoolListing
from shoal.agent.protocol.worker_health import UNREADY_SECONDS
from shoal.agent.protocol.worker_labels import EDITION, EPOCH, HEALTH, MEMBER, SLOT

START_LIMIT_SECONDS = 20.0


@dataclass(eq=False)
class Holder:
    index: int
    epoch: int
    node: str
    began_at: float
    is_ready: bool = False
    is_silent: bool = False
    stop_reason: str | None = None
    ended_at: float | None = None


@dataclass(eq=False)
class Process:
    instance: str
    core: MemberCore
    acts_at: float
    fails: bool = False
    offer: dict = field(default_factory=dict)
    edition: int = 0
    holders: dict = field(default_factory=dict)
    postponed: list | None = None
    """While the process is frozen: what it will do when it wakes up."""
    pass_at: float | None = None


@dataclass(eq=False)
class Machine:
    name: str
    room: int
    clock_ms: int
    process: Process | None = None
    is_up: bool = True
    is_draining: bool = False
    version: int = 0
    entries: dict = field(default_factory=dict)
    """For each node: the version, the offers and the holders that this one has last heard."""
    states: dict = field(default_factory=dict)
    """The state of each node that this one does not count as alive: suspect, dead or missed."""


class PoolSimulation:
    def __init__(self, seed, members, slots, *, limited_room=False, clock_error_s=0):
        self.rng, self.slots, self.now = random.Random(seed), slots, 0.0
        self.history = []
        """Every holder so far."""
        self._events, self._numbers, self._side = [], itertools.count(), set()
        self.nodes = {}
        for number in range(members):
            # The first node can always host everything.
            room = self.rng.randint(0, 3) if limited_room and number else slots
            clock_ms = 10**12 + int(1000 * self.rng.uniform(-clock_error_s, clock_error_s))
            self.nodes[f"n{number}"] = Machine(f"n{number}", room, clock_ms)

    def run(self, seconds):
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            self.now, _, action, arguments = heapq.heappop(self._events)
            action(*arguments)
        self.now = until

    def holders(self):
        """Returns the holders that run, leaving out those of frozen processes."""
        return [holder for node in self.working_nodes() for holder in node.process.holders.values()]

    def working_nodes(self):
        return [node for node in self.nodes.values() if node.process and node.process.postponed is None]

    def owners_seen_by(self, node):
        return [owner and owner.labels[EPOCH] for owner in PoolListing(self.slots, *self._listing(node)).owners()]

    def start_process(self, name, *, fails=False):
        node = self.nodes[name]
        if node.is_up and node.process is None:
            instance = f"{self.rng.getrandbits(64):x}"
            node.process = Process(
                instance, MemberCore(instance, self.slots, START_LIMIT_SECONDS), self.now + 0.5, fails
            )
            self._wake(node)

    def kill_process(self, name):
        self._end_process(node := self.nodes[name])
        self._gossip(node)

    def cut_power(self, name):
        self._end_process(node := self.nodes[name])
        node.is_up = False
        self._detect_changes()

    def boot(self, name):
        node = self.nodes[name]
        if not node.is_up:
            node.is_up, node.entries = True, {}
            node.states = dict.fromkeys(self.nodes.keys() - {name}, "missed")
            self._gossip(node)
            self._detect_changes()
            # A member waits for a fresh agent to find the nodes that it misses, for at most 10 s.
            self._later(
                3 if all(self._reaches(node, other) for other in self.nodes.values()) else 10, self.start_process, name
            )

    def drain(self, name, *, is_draining=True):
        self.nodes[name].is_draining = is_draining
        self._gossip(self.nodes[name])

    def partition(self, *side):
        """Cuts these nodes off, or heals the partition if there are none."""
        self._side = set(side)
        self._detect_changes()

    def freeze(self, name):
        node = self.nodes[name]
        if (process := node.process) and process.postponed is None:
            process.postponed = []
            self._later(UNREADY_SECONDS, self._notice_silence, node, process, process.postponed)

    def thaw(self, name):
        node = self.nodes[name]
        if (process := node.process) and process.postponed is not None:
            postponed, process.postponed = process.postponed, None
            for action, arguments in postponed:
                self._in_process(self.rng.uniform(0, 0.1), node, action, *arguments)

    def _later(self, seconds, action, *arguments):
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), action, arguments))

    def _in_process(self, seconds, node, action, *arguments):
        process = node.process

        def act():
            if node.process is process and process.postponed is not None:
                process.postponed.append((action, arguments))
            elif node.process is process:
                action(node, *arguments)

        self._later(seconds, act)

    def _end_process(self, node):
        for holder in node.process.holders.values() if node.process else ():
            holder.ended_at = self.now
        node.process = None

    def _notice_silence(self, node, process, freeze):
        if node.process is process and process.postponed is freeze:
            for holder in process.holders.values():
                holder.is_silent = holder.is_ready
            self._gossip(node)

    def _reaches(self, node, other):
        return node.is_up and other.is_up and (node.name in self._side) == (other.name in self._side)

    def _detect_changes(self):
        for node, other in itertools.permutations(self.nodes.values(), 2):
            if self._reaches(node, other) and other.name in node.states:
                self._later(self.rng.uniform(0.1, 2), self._meet, node, other)
            elif not self._reaches(node, other) and node.is_up and other.name not in node.states:
                self._later(self.rng.uniform(1, 3), self._doubt, node, other, None, "suspect")
                self._later(self.rng.uniform(6, 6.5), self._doubt, node, other, "suspect", "dead")
            elif self._reaches(node, other) and node.entries.get(other.name, (0,))[0] != other.version:
                self._later(self.rng.uniform(0.1, 2), self._meet, node, other)

    def _doubt(self, node, other, before, after):
        if not self._reaches(node, other) and node.states.get(other.name) == before:
            node.states[other.name] = after
            self._wake(node)

    def _meet(self, node, other):
        if self._reaches(node, other):
            node.states.pop(other.name, None)
            self._receive(node, other, self._entries_of(other))
            self._wake(node)

    def _entries_of(self, node):
        if (process := node.process) is None or not process.edition:
            return node.version, (), ()
        state = "draining" if node.is_draining else "ready"
        common = Worker("pool", "", NO_HANDLE, node.name, state, node_id=node.name, draining=node.is_draining)
        offer = common._replace(instance=process.instance, labels={**process.offer, EDITION: process.edition})
        holders = [
            common._replace(
                instance=str(holder.epoch),
                handle="address" if holder.is_ready else NO_HANDLE,
                state=state if holder.is_ready and not holder.is_silent else "starting",
                labels={SLOT: holder.index, EPOCH: holder.epoch, MEMBER: process.instance}
                | ({HEALTH: "silent"} if holder.is_silent else {}),
            )
            for holder in process.holders.values()
        ]
        return node.version, (offer,), holders

    def _gossip(self, node):
        node.version += 1
        entries = self._entries_of(node)
        self._receive(node, node, entries)
        for other in self.nodes.values():
            if other is not node:
                self._later(self.rng.uniform(0.005, 0.1), self._receive, other, node, entries)

    def _receive(self, node, sender, entries):
        if self._reaches(node, sender) and entries[0] > node.entries.get(sender.name, (0,))[0]:
            node.entries[sender.name] = entries
            self._wake(node)

    def _listing(self, node):
        offers, holders = [], []
        for name, (_, its_offers, its_holders) in node.entries.items():
            if (state := node.states.get(name)) is None:
                offers += its_offers
                holders += its_holders
            elif state == "suspect":
                offers += (offer._replace(state=state) for offer in its_offers)
                holders += (holder._replace(state=state) for holder in its_holders)
        return offers, holders

    def _wake(self, node, seconds=0.05):
        process, at = node.process, self.now + seconds
        if process and (process.pass_at is None or at < process.pass_at):
            process.pass_at = at
            self._in_process(seconds, node, self._make_pass, at)

    def _make_pass(self, node, planned_at):
        process = node.process
        if process.pass_at != planned_at:
            return
        process.pass_at = None
        states = list(node.states.values())
        counts = {"alive": len(self.nodes) - len(states), "dead": states.count("dead")}
        missed = [state for state in states if state == "missed"]
        is_isolated = counts["alive"] == 1 and "suspect" in states
        status = {"members": counts, "missed": missed, "isolated": is_isolated, "seeds": [], "joined": True}
        fits = len(process.holders) < node.room and not node.is_draining
        actions = process.core.decide(self.now, *self._listing(node), fits=fits, minority=minority_size(status))
        if actions.offer != process.offer:
            process.offer, process.edition = actions.offer, process.edition + 1
            self._gossip(node)
        self._wake(node, 0.25 if actions.is_busy or self.now < process.acts_at else 2.0)
        if self.now < process.acts_at:
            return
        for holder in process.holders.values():
            if holder.stop_reason is None and holder.epoch in actions.stops:
                holder.stop_reason = actions.stops[holder.epoch]
                self._in_process(self.rng.uniform(0, 0.3), node, self._end, holder)
        for index in actions.takes:
            if index not in process.holders and len(process.holders) < node.room:
                unix_ms = node.clock_ms + int(1000 * self.now)
                epoch = process.core.next_epoch(unix_ms, self.rng.getrandbits(EPOCH_RANDOM_BITS))
                holder = process.holders[index] = Holder(index, epoch, node.name, self.now)
                self.history.append(holder)
                self._gossip(node)
                self._in_process(
                    self.rng.uniform(0.01, 0.5), node, self._end if process.fails else self._be_ready, holder
                )

    def _be_ready(self, node, holder):
        if holder.stop_reason is None:
            holder.is_ready = True
            self._gossip(node)

    def _end(self, node, holder):
        if holder.ended_at is None:
            holder.ended_at = self.now
            del node.process.holders[holder.index]
            if node.process.fails or holder.stop_reason == UNHEALTHY:
                node.process.core.record_failure(self.now)
            self._gossip(node)
