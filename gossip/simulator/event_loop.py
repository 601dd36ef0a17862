"""Runs simulated nodes in virtual time, and carries out the sends, timers and TCP requests that they ask for.

All machines share one heap of events. A node sees the clock of its own machine; all other times are true time.

`Cluster` is its subclass.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any

import attrs

from ..values.effects import (
    Ask,
    Changed,
    ChangeKind,
    Conflict,
    ConnectionRefused,
    Effect,
    Left,
    Note,
    Outcome,
    Persist,
    Reachability,
    ResolveSeeds,
    Send,
    TimedOut,
    Token,
    Wake,
)
from ..values.member import Address
from ..wire.frames import IP_UDP_HEADER_BYTES
from .machine import Machine
from .network import Network, Partitions
from .send_errors import SendErrorInjector

# A simulated process that was frozen for more than this many seconds is told so by `Node.lagged`, as in a real agent.
_LAG_SECONDS = 1.0
# Delay in seconds of buffered packets after a process resumes, so that its timers fire first. A real process can see
# either order; timers first is the worse case.
_RESUME_PACKET_DELAY_SECONDS = 0.0001
# Tolerance in seconds for rounding, because times are converted between local clocks and true time.
_ROUNDING_TOLERANCE_SECONDS = 1e-6


@attrs.frozen
class ObservedChange:
    """A change of the member `subject`, as reported by the machine `observer`."""

    at: float
    observer: int
    subject: bytes
    what: ChangeKind
    section: int | None


class SimulatedEventLoop:
    """Runs the nodes of many machines. `Cluster` adds the machines, and has the commands for them."""

    def __init__(self, *, seed: int, network: Network | None = None) -> None:
        self.rng: Random = Random(seed)
        self.network: Network = network or Network()
        self.partitions: Partitions = Partitions()
        self.send_errors: SendErrorInjector = SendErrorInjector()
        self.now: float = 0.0
        self.machines: list[Machine] = []
        self.seeds: list[int] = [0]
        """Indexes of the machines that act as seed nodes, unless `resolve` is replaced."""
        self.observed_changes: list[ObservedChange] = []
        self.recorded_kinds: frozenset[ChangeKind] = frozenset(ChangeKind)
        """The kinds of member change that are kept in `observed_changes`. With many nodes, fewer kinds save memory."""
        self.conflicts: list[tuple[int, Conflict]] = []
        self.reachability: list[tuple[float, int, bool]] = []
        """(time, machine index, is unreachable) for each change in whether a node finds itself reachable."""
        self.log_counts: Counter[str] = Counter()
        self.resolve: Callable[[Machine], Iterable[Address]] = lambda _: [self.machines[i].address for i in self.seeds]
        """A stand-in for DNS: returns the seed addresses that a machine gets when it looks them up."""
        self.tap: Callable[[Machine, bytes, Address], None] | None = None
        """Called with each datagram when it is sent, whether it arrives or not."""
        self.by_address: dict[Address, Machine] = {}
        self._index_of: dict[bytes, int] = {}
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0

    def call_later(self, seconds: float, callback: Callable[..., None], *arguments: Any) -> None:
        """Calls `callback` after `seconds` of virtual time."""
        self._sequence += 1
        heapq.heappush(self._heap, (self.now + seconds, self._sequence, callback, arguments))

    def run(self, seconds: float) -> None:
        """Runs the cluster for this many seconds."""
        end = self.now + seconds
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, callback, arguments = pop(heap)
            callback(*arguments)
        self.now = end

    def run_until(self, done: Callable[[], bool], seconds: float, *, every: float = 0.1) -> bool:
        """Runs until `done` returns True, or until `seconds` have passed. Returns whether it is done."""
        end = self.now + seconds
        while self.now < end:
            if done():
                return True
            self.run(min(every, end - self.now))
        return done()

    def execute(self, machine: Machine, effects: list[Effect]) -> None:
        """Carries out the actions that a machine's node has requested, such as sends and timers, in order."""
        pending = list(effects)
        for effect in pending:  # A failed send appends further effects, which this loop executes too.
            if type(effect) is Send:
                if self._can_send(machine, effect.to):
                    self._send_datagram(machine, effect.data, effect.to)
                else:
                    pending += machine.node.send_failed(effect.to, machine.clock.local_time(self.now))
            elif type(effect) is Wake:
                due = machine.clock.local_time(self.now) + effect.after
                self.call_later(
                    effect.after / machine.clock.rate,
                    self._fire_timer,
                    machine,
                    machine.process_epoch,
                    effect.token,
                    due,
                )
            elif type(effect) is Changed:
                if effect.what in self.recorded_kinds:
                    what, section = effect.what, effect.section
                    self.observed_changes.append(ObservedChange(self.now, machine.index, effect.node_id, what, section))
            else:
                self._execute_rare_effect(machine, effect)

    def _execute_rare_effect(self, machine: Machine, effect: Effect) -> None:
        """Executes an effect other than `Send`, `Wake` and `Changed`.

        Ignores those that the simulator does not model.
        """
        match effect:
            case Ask():
                self._start_tcp_request(machine, effect)
            case ResolveSeeds():
                self.call_later(
                    0.0, self._deliver_resolved_seeds, machine, machine.process_epoch, list(self.resolve(machine))
                )
            case Persist(identity):
                machine.identity = identity
                self._index_of[identity.node_id] = machine.index
            case Conflict():
                self.conflicts.append((machine.index, effect))
            case Reachability(unreachable):
                self.reachability.append((self.now, machine.index, unreachable))
            case Left():
                machine.left = True
                self.stop_process(machine)
            case Note(event):
                self.log_counts[event] += 1
            case _:
                pass

    def stop_process(self, machine: Machine) -> None:
        """Ends a machine's process, so that its pending timers and packets are dropped. The machine keeps running."""
        machine.up = False
        machine.process_epoch += 1
        machine.frozen_until = 0.0
        machine.asleep = False
        machine.buffered = 0

    def _fire_timer(self, machine: Machine, process_epoch: int, token: Token, due: float) -> None:
        """Passes a timer to its node, unless the process that set the timer has ended.

        The timer is postponed while the process is frozen, and until the machine's own clock has reached `due`.
        """
        if machine.process_epoch != process_epoch:
            return
        if machine.frozen_until > self.now:
            self.call_later(machine.frozen_until - self.now, self._fire_timer, machine, process_epoch, token, due)
            return
        local = machine.clock.local_time(self.now)
        if local < due - _ROUNDING_TOLERANCE_SECONDS:
            self.call_later((due - local) / machine.clock.rate, self._fire_timer, machine, process_epoch, token, due)
            return
        self.execute(machine, machine.node.wake(token, local))

    def _deliver_input(
        self, machine: Machine, process_epoch: int, handle_input: Callable[[float], list[Effect]]
    ) -> None:
        """Passes an input to a machine's node, unless its process has stopped or restarted since `process_epoch`.

        A frozen process gets the input when it resumes.
        """
        if machine.process_epoch != process_epoch or not machine.up:
            return
        if machine.frozen_until > self.now:
            self.call_later(machine.frozen_until - self.now, self._deliver_input, machine, process_epoch, handle_input)
            return
        self.execute(machine, handle_input(machine.clock.local_time(self.now)))

    def _deliver_resolved_seeds(self, machine: Machine, process_epoch: int, seeds: list[Address]) -> None:
        self._deliver_input(machine, process_epoch, partial(machine.node.resolved, seeds))

    def freeze_process(self, machine: Machine, seconds: float, *, asleep: bool) -> None:
        """Freezes a process for `seconds`, as SIGSTOP does. With `asleep`, suspends its whole machine."""
        machine.frozen_until = max(machine.frozen_until, self.now + seconds)
        machine.asleep = machine.asleep or asleep
        self.call_later(machine.frozen_until - self.now, self._resume_process, machine, machine.process_epoch, self.now)

    def _resume_process(self, machine: Machine, process_epoch: int, since: float) -> None:
        """Ends a freeze or suspend that began at the simulation time `since`.

        Tells the node how long it was paused, except after a freeze of at most `_LAG_SECONDS`.
        """
        if machine.process_epoch != process_epoch or machine.frozen_until > self.now:
            return
        seconds = self.now - since
        machine.buffered = 0
        if machine.asleep:
            machine.asleep = False
            machine.clock.exclude_time_suspended(seconds, self.now)
            self.execute(machine, machine.node.resumed(seconds, machine.clock.local_time(self.now)))
        elif seconds > _LAG_SECONDS:
            self.execute(machine, machine.node.lagged(seconds, machine.clock.local_time(self.now)))

    def _can_send(self, machine: Machine, to: Address) -> bool:
        if self.send_errors.is_buffer_full(machine.index, self.rng):
            return False
        target = self.by_address.get(to)
        return target is None or self.send_errors.has_route(machine.index, target.index)

    def _send_datagram(self, machine: Machine, data: bytes, to: Address) -> None:
        """Counts a sent datagram, and schedules its arrival unless a partition, a filter or packet loss stops it."""
        machine.packets_out += 1
        machine.bytes_out += len(data) + IP_UDP_HEADER_BYTES
        if self.tap is not None:
            self.tap(machine, data, to)
        target = self.by_address.get(to)
        if target is None:
            return
        if self.partitions.has_rules:
            if self.partitions.is_blocked(machine.index, target.index, stream=False):
                return
            self.partitions.track_datagram(machine.index, target.index, self.now)
            if self.partitions.is_rejected(machine.index, target.index, self.now, stream=False):
                self._send_port_unreachable(machine, to)
                return
        if target.refuses_connections:
            self._send_port_unreachable(machine, to)
            return
        for delay in self.network.draw_arrival_delays(self.rng):
            read_delay = target.max_read_delay * self.rng.random() if target.max_read_delay else 0.0
            self.call_later(
                delay + read_delay, self._deliver_datagram, target, target.process_epoch, data, machine.address
            )

    def _send_port_unreachable(self, machine: Machine, to: Address) -> None:
        """Sends an ICMP message "port unreachable" to a sender. It can be lost like any datagram."""
        for delay in self.network.draw_arrival_delays(self.rng):
            self.call_later(2 * delay, self.deliver_icmp, machine.index, to)

    def deliver_icmp(self, index: int, to: Address, *, closed: bool = True) -> None:
        """Tells machine `index` by ICMP that its datagram to `to` was undeliverable."""
        self.machines[index].node.returned(to, closed=closed)

    def inject_datagram(self, index: int, data: bytes, source: Address) -> None:
        """Delivers a datagram that no node sent."""
        machine = self.machines[index]
        self._deliver_datagram(machine, machine.process_epoch, data, source)

    def _deliver_datagram(self, target: Machine, process_epoch: int, data: bytes, source: Address) -> None:
        """Hands an arriving datagram to its node. For a frozen process, buffers it if possible, until it resumes."""
        if target.process_epoch != process_epoch or not target.up:
            return
        if target.frozen_until > self.now:
            if target.try_buffer_packet():
                self.call_later(
                    target.frozen_until - self.now + _RESUME_PACKET_DELAY_SECONDS,
                    self._deliver_datagram,
                    target,
                    process_epoch,
                    data,
                    source,
                )
            return
        self.execute(target, target.node.receive(data, source, target.clock.local_time(self.now)))

    def _start_tcp_request(self, machine: Machine, effect: Ask) -> None:
        """Simulates connecting for a TCP request, and schedules its timeout. The first outcome to occur counts.

        The request is refused if the target's process is down, and times out across a partition.
        """
        request = _TcpRequest(machine, machine.process_epoch, effect)
        machine.stream_bytes_out += len(effect.payload)
        self.call_later(effect.within / machine.clock.rate, self._finish_tcp_request, request, TimedOut())
        target = self.by_address.get(effect.to)
        if target is None:
            return
        if not self.send_errors.has_route(machine.index, target.index):
            # Report a missing local route as an immediate timeout, as the real agent does.
            self.call_later(0.0, self._finish_tcp_request, request, TimedOut())
            return
        if not self.send_errors.has_route(target.index, machine.index):
            return  # The target has no route back, so the TCP handshake times out.
        if target.asleep or self.partitions.is_blocked(machine.index, target.index, stream=True):
            return
        round_trip = 2 * self.network.draw_delay(self.rng)
        if target.refuses_connections or self.partitions.is_rejected(
            machine.index, target.index, self.now, stream=True
        ):
            self.call_later(round_trip, self._finish_tcp_request, request, ConnectionRefused(closed=True))
        elif target.up:
            self.call_later(round_trip, self._serve_tcp_request, target, target.process_epoch, request)

    def _serve_tcp_request(self, target: Machine, process_epoch: int, request: _TcpRequest) -> None:
        """Has the target's node handle a TCP request that has arrived, and schedules the delivery of its reply."""
        machine = request.machine
        if target.process_epoch != process_epoch or not target.up:
            self._finish_tcp_request(request, ConnectionRefused(closed=target.refuses_connections))
            return
        if target.frozen_until > self.now:
            self.call_later(target.frozen_until - self.now, self._serve_tcp_request, target, process_epoch, request)
            return
        reply, effects = target.node.serve(request.effect.payload, machine.address, target.clock.local_time(self.now))
        target.stream_bytes_out += len(reply or b"")
        if not self.partitions.is_blocked(target.index, machine.index, stream=True):
            self.call_later(
                self.network.draw_delay(self.rng),
                self._finish_tcp_request,
                request,
                ConnectionRefused() if reply is None else reply,
            )
        self.execute(target, effects)

    def _finish_tcp_request(self, request: _TcpRequest, outcome: Outcome) -> None:
        """Passes the first outcome of a TCP request to the node that made it, and ignores later outcomes."""
        if not request.is_finished:
            request.is_finished = True
            self._deliver_input(
                request.machine,
                request.process_epoch,
                partial(request.machine.node.answered, request.effect.token, outcome),
            )


@attrs.define(eq=False)
class _TcpRequest:
    """One TCP request from its start to its outcome."""

    machine: Machine
    process_epoch: int
    effect: Ask
    is_finished: bool = False
