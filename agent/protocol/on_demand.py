"""Defines the labels with which proxies, supervisors and nodes coordinate an on-demand (scale-to-zero) service.

Such a service (`shoal supervise --idle`) has a worker only while it is in use:

1. A request reaches a proxy while the service has no worker. The proxy *holds* the request, and gossips a report (a
   *note*) that says so.
2. The service's supervisor process sees the note and starts a worker. It publishes its progress as a `Phase`.
3. The proxy keeps a note published for as long as it has requests. The worker's node takes any note as a sign that the
   worker is in use.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from .acting import ListedSupervisor, choose_active_supervisor
from .worker_labels import COUNT, FAILURE, IDLE, get_int_label, get_text_label

# Label keys with which a scale-to-zero service's supervisor process publishes the service's phase, such as "asleep",
# and a message with details.
PHASE = "shoal.phase"
PHASE_TEXT = "shoal.phase_text"
# Label key for a flag that says that a scale-to-zero service cannot start its worker. The service's supervisor process
# sets the flag when a worker fails to load, and clears it after a later worker has loaded. The flag is also set while
# no node is suitable.
LOAD_FAILED = "shoal.load_failed"

# Label key for a flag that lets proxies close a worker's idle WebSockets and event streams during connection draining.
# Workers of scale-to-zero services have the flag, unless the user passes `--drain-time`.
CLOSES_QUIET_STREAMS = "shoal.closes_quiet"

# Label key for a flag on a scale-to-zero worker that must not share its GPU with another such worker. The service's
# supervisor process sets the flag, so that its standbys know of the restriction too.
ALONE = "shoal.alone"

# Label keys that a proxy sets when it reports traffic for a scale-to-zero service. The first holds the name of the
# service's owner. The second is True if a request is queued until a worker is ready.
_FOR_USER = "shoal.for"
_IS_HELD = "shoal.held"


class Phase(enum.StrEnum):
    """The lifecycle phase of a scale-to-zero service, which runs a worker only while it has requests."""

    ASLEEP = "asleep"
    """The service is scaled to zero. A worker will be started when a request arrives at a proxy."""
    WAKING = "waking"
    """A cold start is under way: the worker is loading, or will start once other scale-to-zero workers have stopped."""
    BLOCKED = "blocked"
    """The service's worker cannot start until something happens that may take hours, such as the end of a job."""
    FAILED = "failed"
    """The service's last worker failed to load. The next start is delayed by a backoff."""
    AWAKE = "awake"
    """The cold start is over: the service's worker has finished loading."""


class OnDemandServiceState(NamedTuple):
    """The phase of a scale-to-zero service, such as "asleep", and a message for users.

    `text` says what the service is waiting for, or why its worker failed or stopped.
    """

    phase: Phase
    text: str = ""

    @property
    def labels(self) -> dict[str, str]:
        return {PHASE: self.phase.value, PHASE_TEXT: self.text}


class _HasLabels(Protocol):
    @property
    def labels(self) -> Mapping[str, object]: ...


def read_on_demand_state(supervisors: Sequence[ListedSupervisor]) -> OnDemandServiceState | None:
    """Returns the phase of a scale-to-zero service, such as asleep or waking, with a message for users.

    `supervisors` are the processes that manage the service, and the result comes from their leader's labels. Returns
    None if there is no supervisor, or if the service does not scale to zero.
    """
    active = choose_active_supervisor(supervisors)
    if active is None or IDLE not in active.labels:
        return None
    try:
        phase = Phase(get_text_label(active.labels, PHASE))
    except ValueError:
        # Treat an unknown phase, which a later release may publish, as blocked.
        phase = Phase.BLOCKED
    keys = (FAILURE, PHASE_TEXT) if phase is Phase.FAILED else (PHASE_TEXT,)
    return OnDemandServiceState(phase, "; ".join(filter(None, (get_text_label(active.labels, key) for key in keys))))


def desired_worker_count(supervisor: _HasLabels, default: int = 0) -> int:
    """Returns the replica count that a service's supervisor process was configured with.

    This is normally the supervisor's label `count`.

    A scale-to-zero service always gives 1, although its label is 0 while it has no worker. The label is 0 then so that
    a standby without `--idle` starts no worker.
    """
    if IDLE in supervisor.labels:
        return 1
    return get_int_label(supervisor.labels, COUNT, default)


def build_demand_report_labels(user: str, *, is_held: bool) -> dict[str, str | bool]:
    """Returns the labels with which a proxy reports traffic for a scale-to-zero service that `user` owns.

    `is_held` is True if the proxy has queued a request until a worker is ready.
    """
    return {_FOR_USER: user, _IS_HELD: is_held}


def has_reported_requests(proxy_reports: Iterable[_HasLabels], user: str) -> bool:
    """Returns True if any proxy reports a queued or in-flight request for a scale-to-zero service.

    Two users can have services of the same name. The caller filters `proxy_reports` by service name, and this function
    filters them by the owner, `user`.
    """
    return any(report.labels.get(_FOR_USER) == user for report in proxy_reports)


def has_waiting_requests(proxy_reports: Iterable[_HasLabels], user: str) -> bool:
    """Returns True if any proxy has queued a request until a scale-to-zero service has a ready worker.

    Two users can have services of the same name. The caller filters `proxy_reports` by service name, and this function
    filters them by the owner, `user`.
    """
    return has_reported_requests((report for report in proxy_reports if report.labels.get(_IS_HELD) is True), user)
