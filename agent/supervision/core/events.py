"""Defines a supervisor's log entries, and the outbox that collects log entries and actions during a reconciliation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .values import AbortUpdate, ProbeWorker, StartWorker, StopWorker, WithdrawStart

if TYPE_CHECKING:
    from ...client.values import Worker


@dataclass(frozen=True)
class SupervisorEvent:
    """One entry of a supervisor's log. Events only inform the user, so no decision may depend on them."""

    text: str
    is_warning: bool = False
    """True if the user should act on the event."""
    failure: str = ""
    """The text to publish to the cluster as the service's last failure; "" if the event is not a failure."""
    job: str = ""
    """The id of the job whose log has the details of the failure, if there is one."""
    failed_start: int | None = None
    """If a worker has failed, the number of the `StartWorker` action that launched it."""


class RevisionPromoted(SupervisorEvent):
    """The log event that an update's first new worker is healthy. An installed service then keeps the new command."""


def warning_event(text: str) -> SupervisorEvent:
    return SupervisorEvent(text, is_warning=True)


def failure_event(text: str, *, is_warning: bool = False) -> SupervisorEvent:
    """Returns an event that is logged, and also published to the cluster as the service's last failure."""
    return SupervisorEvent(text, is_warning, failure=text)


def describe_worker(worker: Worker) -> str:
    return f"{worker.instance} on {worker.node}"


SupervisorAction = StartWorker | WithdrawStart | StopWorker | ProbeWorker | AbortUpdate | SupervisorEvent


class ActionOutbox:
    """Collects the actions and log events of all components of the reconciler, until `take_actions` hands them out."""

    def __init__(self) -> None:
        self._actions: list[SupervisorAction] = []
        self._last_state_by_topic: dict[str, object] = {}
        """For each log topic, the state that was logged last. `log_if_changed` uses it to suppress repeated entries."""

    def add(self, *actions: SupervisorAction) -> None:
        self._actions += actions

    def log(self, text: str) -> None:
        self.add(SupervisorEvent(text))

    def log_if_changed(self, topic: str, event: SupervisorEvent, state: object = None) -> None:
        """Logs the event, unless it repeats the previous event of the same topic.

        If `state` is given, it is compared instead of the event itself.
        """
        new_state = state or event
        if self._last_state_by_topic.get(topic) != new_state:
            self._last_state_by_topic[topic] = new_state
            self.add(event)

    def reset_topic(self, topic: str) -> bool:
        """Forgets the topic's last log entry, so that it can be logged again. Returns True if there was one."""
        return self._last_state_by_topic.pop(topic, None) is not None

    def take_actions(self) -> list[SupervisorAction]:
        actions, self._actions = self._actions, []
        return actions
