"""The events that a supervisor reports, as values. `wording` has the line for each."""

# ruff: noqa: D101 - most names say it all

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, dataclass_transform

from .values import EndWorker, NodeClosure, StartFailure, StartWorker, WithdrawStart

if TYPE_CHECKING:
    from ..client.values import Worker


class Cause(enum.Enum):
    """The reason why a worker is replaced or ended."""

    DRAIN = enum.auto()
    FAULTY_GPU = enum.auto()
    TIME_LIMIT = enum.auto()
    UNHEALTHY = enum.auto()
    OVERDUE = enum.auto()
    LATE = enum.auto()
    SURPLUS = enum.auto()
    OUTDATED = enum.auto()
    MAKES_ROOM = enum.auto()
    GIVEN_UP = enum.auto()
    COUNT_ZERO = enum.auto()
    STILL_THERE = enum.auto()


@dataclass_transform(frozen_default=True)
class SupervisorEvent:
    """The base of the events. Each subclass is a frozen dataclass."""

    is_warning: ClassVar[bool] = False

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True)(cls)


class SupervisorWarning(SupervisorEvent):
    """An event that the user should act on."""

    is_warning = True


class PassedOn(SupervisorWarning):
    """A warning in the words of another part, such as ssh."""

    text: str


class Blind(SupervisorWarning):
    reason: str


class CutOff(SupervisorWarning):
    """This node is isolated. `acts`: that has lasted long enough to look after this node alone."""

    acts: bool


class Sighted(SupervisorEvent):
    is_again: bool


class Acts(SupervisorEvent):
    count: int


class TakesOver(SupervisorEvent):
    count: int


class StandsBy(SupervisorEvent):
    node: str


class CountDiffers(SupervisorWarning):
    node: str
    count: int
    own_count: int


class Outranked(SupervisorWarning):
    """A later `revision` exists. `node`: that of the supervisor that acts, unless this one does."""

    revision: int
    node: str | None


class StepsIn(SupervisorEvent):
    is_short: bool


class OtherDigest(SupervisorWarning):
    pass


class SharedName(SupervisorWarning):
    users: tuple[str, ...]


class StartBegun(SupervisorEvent):
    """`node` is None for a start in line, as in the next two events."""

    node: str | None
    placed: int
    count: int


class StartFailed(SupervisorWarning):
    node: str | None
    failure: StartFailure


class StartWithdrawn(SupervisorEvent):
    node: str | None
    closure: NodeClosure | None = None
    is_late: bool = False


class EndExplained(SupervisorEvent):
    """The end of a worker has counted already, but only its start knows why it came."""

    failure: StartFailure


class LacksRoom(SupervisorWarning):
    placed: int
    count: int
    why: str
    running_on: tuple[Worker, ...]


class WorkerReady(SupervisorEvent):
    worker: Worker


class WorkerUnready(SupervisorEvent):
    worker: Worker


class WorkerSuspect(SupervisorEvent):
    worker: Worker


class WorkerBack(SupervisorEvent):
    worker: Worker


class WorkerAdvised(SupervisorWarning):
    worker: Worker
    advice: str


class WorkerRetires(SupervisorEvent):
    worker: Worker
    cause: Cause


class WorkerLost(SupervisorEvent):
    worker: Worker
    closure: NodeClosure


class WorkerEnded(SupervisorEvent):
    """A worker has ended without this supervisor's order."""

    worker: Worker
    has_served: bool
    is_proven: bool


class EndsWorker(SupervisorEvent):
    worker: Worker
    cause: Cause


class WorkerHidden(SupervisorWarning):
    """A worker that should end is on a node that is down."""

    instance: str
    node: str


class NothingToEnd(SupervisorEvent):
    close_name: str | None


class UpdateProgress(SupervisorEvent):
    revision: int
    outdated: int


class UpdateWaits(SupervisorWarning):
    why: str


class UpdateHeld(SupervisorWarning):
    nodes: tuple[str, ...]


class CallersWait(SupervisorWarning):
    pass


class RevisionProven(SupervisorEvent):
    revision: int


class UpdateDone(SupervisorEvent):
    revision: int


class UpdateGivenUp(SupervisorWarning):
    """The last event of a supervisor. `lacks_room`: no new worker came in the place of the one that ended first."""

    revision: int
    lacks_room: bool = False


SupervisorOrder = StartWorker | WithdrawStart | EndWorker | SupervisorEvent


class OrderBook:
    """Collects the orders and events of the parts of one supervisor."""

    def __init__(self) -> None:
        self._orders: list[SupervisorOrder] = []
        self._states: dict[str, object] = {}

    def add(self, *orders: SupervisorOrder) -> None:
        self._orders += orders

    def once(self, topic: str, event: SupervisorEvent, state: object = None) -> None:
        """Adds the event if the `state` of its topic has changed. By default, that is the event."""
        if self._states.get(topic) != (state or event):
            self._states[topic] = state or event
            self.add(event)

    def is_open(self, topic: str) -> bool:
        return topic in self._states

    def close(self, topic: str) -> bool:
        """Forgets the state of a topic. Returns True if it had one."""
        return self._states.pop(topic, None) is not None

    def take(self) -> list[SupervisorOrder]:
        orders, self._orders = self._orders, []
        return orders
