"""The entries of a supervisor's log, and the outbox in which its parts collect those and their actions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .values import AbortUpdate, ProbeWorker, StartWorker, StopWorker, WithdrawStart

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


class RevisionPromoted(SupervisorEvent):
    """An installed command is kept from this event on."""


def warning_event(text: str) -> SupervisorEvent:
    return SupervisorEvent(text, is_warning=True)


def failure_event(text: str, *, is_warning: bool = False) -> SupervisorEvent:
    """Returns an event that the cluster sees too, as the name's last failure."""
    return SupervisorEvent(text, is_warning, failure=text)


def describe_worker(worker: Worker) -> str:
    return f"{worker.instance} on {worker.node}"


SupervisorAction = StartWorker | WithdrawStart | StopWorker | ProbeWorker | AbortUpdate | SupervisorEvent


class ActionOutbox:
    """Collects the actions and events of the parts of one supervisor."""

    def __init__(self) -> None:
        self._actions: list[SupervisorAction] = []
        self._last_state_by_topic: dict[str, object] = {}
        """By topic, the state for which `log_if_changed` has last added an event."""

    def add(self, *actions: SupervisorAction) -> None:
        self._actions += actions

    def log(self, text: str) -> None:
        self.add(SupervisorEvent(text))

    def log_if_changed(self, topic: str, event: SupervisorEvent, state: object = None) -> None:
        """Adds the event if the `state` of its topic has changed. By default, that is the event."""
        if self._last_state_by_topic.get(topic) != (state or event):
            self._last_state_by_topic[topic] = state or event
            self.add(event)

    def reset_topic(self, topic: str) -> bool:
        """Lets the next event of a topic be logged. Returns True if one was logged before."""
        return self._last_state_by_topic.pop(topic, None) is not None

    def take_actions(self) -> list[SupervisorAction]:
        actions, self._actions = self._actions, []
        return actions
