"""Supervisors with the real decisions, on a model of a cluster in virtual time. The seed alone determines a run.

The model keeps what matters of gossip. Each node has a copy of the others' workers, which lags at random. A silent
node is suspect and then dead, at times that differ between observers. A node that hears nobody is isolated.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from random import Random

from shoal.agent.client.values import Worker
from shoal.agent.supervision.decisions import Supervision
from shoal.agent.supervision.values import (
    EndWorker,
    FreeNodes,
    NodeClosure,
    Service,
    StartFailure,
    StartWorker,
    WithdrawStart,
    WorkersView,
)
from shoal.agent.supervision.wording import text_of

STEP = 0.25
# Seconds of silence until a node is suspect, and until it is dead. That of a refusing port is in `Rumour.state`.
SUSPECT, DEAD = (1, 2), (4, 7)
RESTARTING = 10
# Seconds for which a worker that is lost may still be in a view.
NEWS = DEAD[1] + 1


@dataclass
class Process:
    instance: str
    started: int
    ready_at: float
    ends_at: float = float("inf")
    is_withdrawn: bool = False


@dataclass
class Rumour:
    """What one node knows of another."""

    workers: tuple = ()
    supervisor: Worker | None = None
    draining: bool = False
    free: int = 0
    silent_since: float | None = None
    refused: bool = False
    suspect_after: float = 0
    dead_after: float = 0

    def state(self, now):
        if self.silent_since is None:
            return "alive"
        silence = now - self.silent_since
        if self.refused:
            return "restarting" if silence < RESTARTING else "dead"
        return "alive" if silence < self.suspect_after else "suspect" if silence < self.dead_after else "dead"


@dataclass
class Machine:
    name: str
    slots: int
    skew: float
    supervises: bool = False
    has_power: bool = True
    has_agent: bool = True
    draining: bool = False
    is_broken: bool = False
    is_taken: bool = False
    side: int = 0
    agent_since: float = -RESTARTING
    processes: list = field(default_factory=list)
    knows: dict = field(default_factory=dict)
    supervision: Supervision | None = None
    entry: Worker | None = None
    starts: dict = field(default_factory=dict)

    @property
    def free(self):
        return 0 if self.is_taken else self.slots - len(self.processes)


class World:
    """`slots`: how many workers each node holds. The first `supervisors` nodes run one each."""

    def __init__(self, seed, *, slots=(2,) * 6, count=3, supervisors=2, load_seconds=(0.5, 5)):
        self.chance, self.now, self.count, self._load_seconds = Random(seed), 0.0, count, load_seconds
        self.machines = [
            Machine(f"n{at}", each, self.chance.uniform(-3600, 3600), at < supervisors) for at, each in enumerate(slots)
        ]
        self._by_name = {machine.name: machine for machine in self.machines}
        self._numbers = itertools.count()
        self._later = []
        self.log, self.starts, self.wrong_ends, self.ended = [], [], [], []
        self._lost = []
        for machine in self.machines:
            self.start_supervisor(machine)

    def after(self, seconds, action):
        self._later.append((self.now + seconds, action))

    def start_supervisor(self, machine):
        if machine.supervises and machine.has_power and machine.supervision is None:
            me = f"s{next(self._numbers)}"
            machine.supervision = Supervision(me, Service("w", self.count, start_seconds=60))
            machine.entry = self._worker(machine, me, "ready", self._stamp(machine))._replace(
                labels={"count": self.count}
            )

    def end_supervisor(self, machine):
        machine.supervision = machine.entry = None
        machine.starts.clear()

    def power_off(self, machine):
        self.end_supervisor(machine)
        self._lost += [self.now] * len(machine.processes)
        machine.has_power, machine.processes, machine.knows = False, [], {}

    def power_on(self, machine):
        machine.has_power, machine.agent_since = True, self.now
        self.start_supervisor(machine)

    def restart_agent(self, machine, seconds):
        if machine.has_agent:
            machine.has_agent, machine.knows = False, {}
            self.after(seconds, lambda: setattr(machine, "has_agent", True))

    def crash_worker(self, machine):
        if machine.processes:
            machine.processes.remove(self.chance.choice(machine.processes))
            self._lost.append(self.now)

    def split(self, names):
        for machine in self.machines:
            machine.side = machine.name in names

    def ready(self):
        """Returns the node of each worker that is ready."""
        return [
            machine.name
            for machine in self.machines
            for process in machine.processes
            if self._state(machine, process) == "ready" and not process.is_withdrawn
        ]

    def running(self):
        return [machine.name for machine in self.machines for _ in machine.processes]

    def run(self, seconds):
        until = self.now + seconds
        while self.now < until:
            self.now += STEP
            due, self._later = [e for e in self._later if e[0] <= self.now], [e for e in self._later if e[0] > self.now]
            for _, action in due:
                action()
            for machine in self.machines:
                machine.processes = [process for process in machine.processes if self.now < process.ends_at]
            self._gossip()
            for machine in self.chance.sample(self.machines, len(self.machines)):
                if machine.supervision is not None:
                    self._supervise(machine)

    def _stamp(self, machine):
        return int((self.now + machine.skew + 3600) * 1000)

    def _state(self, machine, process):
        return "starting" if self.now < process.ready_at else "draining" if machine.draining else "ready"

    def _worker(self, machine, instance, state, started):
        name = machine.name
        return Worker("w", instance, "-", name, state, "ann", instance, {}, name, started, machine.draining)

    def _reaches(self, one, other):
        return one.side == other.side and one.has_power and other.has_power and one.has_agent and other.has_agent

    def _gossip(self):
        observers = [each for each in self.machines if each.supervises and each.has_power and each.has_agent]
        for other in self.machines:
            shown = (process for process in other.processes if not process.is_withdrawn)
            workers = tuple(self._worker(other, p.instance, self._state(other, p), p.started) for p in shown)
            for observer in observers:
                rumour = observer.knows.get(other.name)
                if self._reaches(observer, other):
                    if rumour is None or rumour.silent_since or other is observer or self.chance.random() < 0.7:
                        observer.knows[other.name] = Rumour(workers, other.entry, other.draining, other.free)
                elif rumour is not None and rumour.silent_since is None:
                    rumour.silent_since, rumour.refused = self.now, other.has_power and other.side == observer.side
                    rumour.suspect_after, rumour.dead_after = self.chance.uniform(*SUSPECT), self.chance.uniform(*DEAD)

    def _supervise(self, machine):
        core, now = machine.supervision, self.now
        silences = [
            now - (rumour.silent_since or now) for name, rumour in machine.knows.items() if name != machine.name
        ]
        if not machine.has_agent:
            machine.agent_since = now
            self._obey(machine, core.blind("no agent"))
        elif len(machine.knows) < len(self.machines) and now < machine.agent_since + RESTARTING:
            self._obey(machine, core.blind("joining"))
        else:
            self._obey(
                machine,
                core.observe(
                    self._view(machine)._replace(isolated_on=machine.name if silences and min(silences) >= 3 else None),
                    now,
                ),
            )
            if core.search:
                self._obey(machine, core.place(self._free(machine, core.search.avoid), now))
        for start, due in list(machine.starts.values()):
            if now >= due:
                self._try(machine, start)

    def _view(self, machine):
        workers, supervisors, closed = [], [], {}
        for name, rumour in machine.knows.items():
            state = rumour.state(self.now)
            if state in ("dead", "restarting") or rumour.draining:
                closed[name] = NodeClosure.DEAD
            if state != "dead":
                workers += [each if state == "alive" else each._replace(state="suspect") for each in rumour.workers]
                supervisors += [rumour.supervisor] if rumour.supervisor else []
        return WorkersView(workers, supervisors, closed)

    def _free(self, machine, paused):
        usable = {
            name: rumour
            for name, rumour in machine.knows.items()
            if rumour.state(self.now) == "alive" and not rumour.draining and name not in paused
        }
        names = {name: name for name, rumour in usable.items() if rumour.free > 0}
        return FreeNodes(names, "full", is_busy=any(self._by_name[name].slots for name in usable))

    def _obey(self, machine, orders):
        for order in orders:
            match order:
                case StartWorker():
                    self.starts.append((self.now, machine.name, order.node))
                    machine.starts[order.number] = order, self.now + self.chance.uniform(0, 1)
                case WithdrawStart():
                    machine.starts.pop(order.number, None)
                case EndWorker():
                    self._end(machine, order.worker)
                case _:
                    self.log.append(f"{self.now:7.2f} {machine.name}: {text_of(order)}")

    def _try(self, machine, start):
        """A start in line waits for ever, and one with a node for 3 s."""
        wanted = [
            each for each in self.machines if start.node in (None, each.name) and each.name not in start.within.avoid
        ]
        for node in wanted:
            if self._reaches(machine, node) and not node.draining and node.free:
                ready_at = self.now + self.chance.uniform(*self._load_seconds)
                process = Process(f"w{next(self._numbers)}", self._stamp(node), ready_at)
                if node.is_broken:
                    process.ready_at, process.ends_at = float("inf"), self.now + 1
                node.processes.append(process)
                del machine.starts[start.number]
                self.after(5, partial(self._hear_of_end, machine, machine.supervision, start, node, process))
                return
        if start.node is not None and self.now > machine.starts[start.number][1] + 3:
            del machine.starts[start.number]
            self._obey(
                machine,
                machine.supervision.start_failed(start.number, StartFailure("no claim", is_refusal=True), self.now),
            )

    def _hear_of_end(self, machine, core, start, node, process):
        """A start follows its job, so the supervisor also hears of a worker that was never in its view."""
        if machine.supervision is not core:
            return
        if process in node.processes or not self._reaches(machine, node):
            self.after(1, lambda: self._hear_of_end(machine, core, start, node, process))
        else:
            self._obey(machine, core.start_failed(start.number, StartFailure("its job has ended"), self.now))

    def _end(self, machine, worker):
        node = self._by_name[worker.node]
        process = next((each for each in node.processes if each.instance == worker.instance), None)
        if process is None or process.is_withdrawn or not self._reaches(machine, node):
            return
        counted = sum(not p.is_withdrawn for each in self.machines if not each.draining for p in each.processes)
        unheard_of = sum(self.now < at + NEWS for at in self._lost)
        if not node.is_broken and counted + unheard_of - (not node.draining) < self.count:
            self.wrong_ends.append((self.now, machine.name, worker))
        self.ended.append(worker)
        process.is_withdrawn, process.ends_at = True, self.now + 1.5

    def drain(self, machine):
        if not machine.draining:
            self._lost += [self.now] * len(machine.processes)
        machine.draining = True

    def spread(self):
        return Counter(self.ready())


def random_faults(world, number):
    """Runs the world through faults that overlap. Each is undone later. Returns after the last change."""
    chance, last = world.chance, 0.0
    for _ in range(number):
        machine, seconds = chance.choice(world.machines), chance.choice((1, 5, 12, 40)) * chance.uniform(0.5, 1.5)
        kind = chance.choice(("power", "power", "split", "split", "agent", "worker", "supervisor", "drain"))
        world.log.append(f"{world.now:7.2f} FAULT {kind} {machine.name} for {seconds:.1f} s")
        if kind == "power":
            world.power_off(machine)
            world.after(seconds, lambda machine=machine: world.power_on(machine))
        elif kind == "split":
            world.split({each.name for each in chance.sample(world.machines, chance.randint(1, 3))})
            world.after(seconds, lambda: world.split(()))
        elif kind == "agent":
            world.restart_agent(machine, seconds)
        elif kind == "worker":
            world.crash_worker(machine)
        elif kind == "supervisor":
            world.end_supervisor(machine)
            world.after(seconds, lambda machine=machine: world.start_supervisor(machine))
        else:
            world.drain(machine)
            world.after(seconds, lambda machine=machine: setattr(machine, "draining", False))
        last = max(last, world.now + seconds * (kind != "worker"))
        world.run(chance.choice((0.5, 3, 10, 25)) * chance.random())
    world.run(last - world.now)
