"""One simulated machine: its node, its clocks, and the state of its process.

`cluster` builds the machines, and `event_loop` runs them.
"""

from __future__ import annotations

import attrs

from ..engine.node import Node
from ..values.member import Address, Identity
from ..wire.frames import FrameCodec

# Maximum number of packets that the kernel buffers for a frozen process: 208 KiB, at 800 bytes for a small packet.
_MAX_BUFFERED_PACKETS = 256


@attrs.define(eq=False)
class SimulatedClock:
    """A monotonic clock that can drift, and a wall clock that can be wrong."""

    rate: float = 1.0
    """Seconds of this clock per true second."""
    wall_error: float = 0.0
    """Seconds by which the wall clock is ahead. It affects only the run number (generation) of a restarted node."""
    local: float = 0.0
    """The reading that this monotonic clock had at the simulation time stored in `_true`."""
    _true: float = 0.0

    def local_time(self, true_time: float) -> float:
        """Returns what this monotonic clock reads at the simulation time `true_time`."""
        return self.local + (true_time - self._true) * self.rate

    def set_rate(self, rate: float, true_time: float) -> None:
        """Changes the speed of the clock from the simulation time `true_time` on, without making it jump."""
        self.local, self._true, self.rate = self.local_time(true_time), true_time, rate

    def exclude_time_suspended(self, seconds: float, true_time: float) -> None:
        """Sets the clock back by the `seconds` that the machine was suspended, as a monotonic clock stops meanwhile."""
        self.local, self._true = self.local_time(true_time) - seconds * self.rate, true_time


@attrs.define(eq=False)
class Machine:
    """One machine and the node on it."""

    index: int
    address: Address
    node: Node
    identity: Identity
    """The identity stored in the machine's state directory."""
    clock: SimulatedClock = attrs.field(factory=SimulatedClock)
    up: bool = True
    powered: bool = True
    """True while the machine is on. A machine that is off sends nothing, not even TCP resets or ICMP errors."""
    process_epoch: int = 0
    """Raised at each crash and restart. Events for an earlier run of the process are dropped."""
    moves: int = 0
    """Number of times that the machine's address has changed."""
    left: bool = False
    seal: FrameCodec | None = None
    """Encrypts this machine's packets; None if they are not encrypted."""
    frozen_until: float = 0.0
    """The simulation time until which the process is frozen."""
    asleep: bool = False
    """True while the whole machine is suspended. Then its packets are lost."""
    buffered: int = 0
    """Number of packets that wait in the socket buffer of the frozen process."""
    max_read_delay: float = 0.0
    """Longest delay in seconds before the process reads a packet. The process does not notice this delay."""
    bytes_out: int = 0
    packets_out: int = 0
    stream_bytes_out: int = 0

    @property
    def refuses_connections(self) -> bool:
        """True if the machine is up but the node's process is not, so that the kernel refuses connections."""
        return self.powered and not self.up and not self.asleep

    def try_buffer_packet(self) -> bool:
        """Takes one slot in the frozen process's socket buffer. Returns False if it is full or the machine sleeps."""
        if self.asleep or self.buffered >= _MAX_BUFFERED_PACKETS:
            return False
        self.buffered += 1
        return True
