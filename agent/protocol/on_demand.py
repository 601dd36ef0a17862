"""The labels by which proxies, supervisors and nodes share the state of an on-demand service.

An on-demand service (`supervise --idle`) has a worker only while it is used. A proxy publishes a *note* while it has
requests for the name. The supervisor starts the worker if a note says that a request is held, and publishes its
`Phase`. The worker's node takes any note as use of the worker.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from .acting import ListedSupervisor, acting_supervisor
from .worker_labels import COUNT, FAILURE, IDLE, number_label, text_label

# Of a supervisor that has the label `IDLE`.
PHASE = "shoal.phase"
PHASE_TEXT = "shoal.phase_text"
LOAD_FAILED = "shoal.load_failed"  # present from a failed load until one succeeds, and while no node suits

# Of a worker without an explicit `--drain-time`. While it drains, proxies close its quiet WebSockets and event streams.
CLOSES_QUIET_STREAMS = "shoal.closes_quiet"

# Of a worker that shares its GPU with no other on-demand worker. A standby supervisor learns the need from it.
ALONE = "shoal.alone"

# How a node's reason for a stop begins, if other work needed the worker's resources.
EVICTED = "was evicted"

# Of a proxy's note.
_FOR_USER = "shoal.for"
_IS_HELD = "shoal.held"
# The name that Linux shows for the thread that publishes a proxy's notes. An older proxy has no such thread.
NOTES_THREAD = b"shoal-notes"


class Phase(enum.StrEnum):
    """The phase of an on-demand service, as its acting supervisor sees it."""

    ASLEEP = "asleep"
    """It has no worker, and a held request would start one."""
    WAKING = "waking"
    """Its worker starts or loads, or waits only for other on-demand workers to stop."""
    BLOCKED = "blocked"
    """Its worker waits for something that may take hours, such as the end of a job."""
    FAILED = "failed"
    """Its last load has failed, and the supervisor starts no worker until its backoff is over."""
    AWAKE = "awake"
    """Its worker has loaded."""


class DemandState(NamedTuple):
    """The state of an on-demand service. `text` says what it waits for, why it failed, or why it last stopped."""

    phase: Phase
    text: str = ""

    @property
    def labels(self) -> dict[str, str]:
        return {PHASE: self.phase.value, PHASE_TEXT: self.text}


class _Labelled(Protocol):
    @property
    def labels(self) -> Mapping[str, object]: ...


def demand_state(supervisors: Sequence[ListedSupervisor]) -> DemandState | None:
    """Takes the supervisors of one name and user. Returns None if that service does not run on demand."""
    acting = acting_supervisor(supervisors)
    if acting is None or IDLE not in acting.labels:
        return None
    try:
        phase = Phase(text_label(acting.labels, PHASE))
    except ValueError:  # of a later release
        phase = Phase.BLOCKED
    keys = (FAILURE, PHASE_TEXT) if phase is Phase.FAILED else (PHASE_TEXT,)
    return DemandState(phase, "; ".join(filter(None, (text_label(acting.labels, key) for key in keys))))


def count_of(supervisor: _Labelled, default: int = 0) -> int:
    """Returns the count that a supervisor was given.

    The label of a sleeping service says 0, so that standbys and agents of earlier releases miss no worker.
    """
    if IDLE in supervisor.labels:
        return 1
    return number_label(supervisor.labels, COUNT, default)


def note_labels(user: str, *, is_held: bool) -> dict[str, str | bool]:
    """Returns the labels of a proxy's note on requests for this user's service. `is_held`: one waits for a worker."""
    return {_FOR_USER: user, _IS_HELD: is_held}


def is_used(notes: Iterable[_Labelled], user: str) -> bool:
    """Takes the notes on one name. Returns True if a request for this user's service is held or running."""
    return any(note.labels.get(_FOR_USER) == user for note in notes)


def is_awaited(notes: Iterable[_Labelled], user: str) -> bool:
    """Takes the notes on one name. Returns True if a request for this user's service is held."""
    return is_used((note for note in notes if note.labels.get(_IS_HELD) is True), user)
