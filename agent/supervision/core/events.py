"""The entries of a supervisor's log, and the outbox in which its parts collect those and their actions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .values import DialWorker, GiveUp, StartWorker, StopWorker, WithdrawStart

if TYPE_CHECKING:
    from ...client.values import Worker


@dataclass(frozen=True)
class SupervisorEvent:
    """One entry of a supervisor's log. No decision may depend on it. `is_warning`: the user should act on it.

    `failure`: what the cluster may see of it as the name's last failure. `job`: the one whose log says more of that.
    `failed_start`: the number of the start whose worker has failed.
    """

    text: str
    is_warning: bool = False
    failure: str = ""
    job: str = ""
    failed_start: int | None = None


class RevisionProven(SupervisorEvent):
    """An installed command is kept from this event on."""


def warning(text: str) -> SupervisorEvent:
    return SupervisorEvent(text, is_warning=True)


def setback(text: str, *, is_warning: bool = False) -> SupervisorEvent:
    """Returns an event that the cluster sees too, as the name's last failure."""
    return SupervisorEvent(text, is_warning, failure=text)


def named(worker: Worker) -> str:
    return f"{worker.instance} on {worker.node}"


SupervisorAction = StartWorker | WithdrawStart | StopWorker | DialWorker | GiveUp | SupervisorEvent


class ActionOutbox:
    """Collects the actions and events of the parts of one supervisor."""

    def __init__(self) -> None:
        self._actions: list[SupervisorAction] = []
        self._logged: dict[str, object] = {}
        """By topic, the state for which `once` has last added an event."""

    def add(self, *actions: SupervisorAction) -> None:
        self._actions += actions

    def log(self, text: str) -> None:
        self.add(SupervisorEvent(text))

    def once(self, topic: str, event: SupervisorEvent, state: object = None) -> None:
        """Adds the event if the `state` of its topic has changed. By default, that is the event."""
        if self._logged.get(topic) != (state or event):
            self._logged[topic] = state or event
            self.add(event)

    def forget(self, topic: str) -> bool:
        """Lets the next event of a topic be logged. Returns True if one was logged before."""
        return self._logged.pop(topic, None) is not None

    def take(self) -> list[SupervisorAction]:
        actions, self._actions = self._actions, []
        return actions
