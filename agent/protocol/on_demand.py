"""The labels by which proxies, supervisors and nodes share the state of an on-demand service.

An on-demand service (`supervise --idle`) has a worker only while it is used. A proxy publishes a *note*, which is a
gossiped report, while it has requests for the service. A request is *held* while the proxy makes it wait for a worker.
The supervisor starts the worker if a note reports a held request, and publishes the service's `Phase`. The worker's
node treats any note as a sign that the worker is in use.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from .acting import ListedSupervisor, choose_active_supervisor
from .worker_labels import COUNT, FAILURE, IDLE, get_int_label, get_text_label

# Labels in which the supervisor of an on-demand service publishes the service's `Phase`, and a text with details.
PHASE = "shoal.phase"
PHASE_TEXT = "shoal.phase_text"
# This label says that a service which starts on demand cannot load its worker. It is set when a worker fails to load,
# and cleared when a later worker loads. It is also set while no node is suitable for the worker.
LOAD_FAILED = "shoal.load_failed"

# While a worker with this label drains, proxies close its idle WebSockets and event streams. Workers that start on
# demand get the label by default; the option `--drain-time` turns it off.
CLOSES_QUIET_STREAMS = "shoal.closes_quiet"

# A worker has this label if it must not share its GPU with another worker that starts on demand. Publishing the
# restriction lets a standby for the service's supervisor process learn of it.
ALONE = "shoal.alone"

# When a node stops a worker because other work needs its resources, the reason that it reports begins with this text.
EVICTED = "was evicted"

# Labels in a proxy's report of demand for a service: the user who owns the service, and whether a request is waiting
# for a worker.
_FOR_USER = "shoal.for"
_IS_HELD = "shoal.held"
# The OS-level name of the proxy's thread that reports incoming requests to the agent. `shoal doctor` recognises a proxy
# of an older release by the lack of this thread.
NOTES_THREAD = b"shoal-notes"


class Phase(enum.StrEnum):
    """The lifecycle phase of an on-demand service, as reported by its active supervisor."""

    ASLEEP = "asleep"
    """The service has no worker. The supervisor starts a worker when a proxy reports a waiting request."""
    WAKING = "waking"
    """The service's worker is starting or loading, or is waiting only for other on-demand workers to stop."""
    BLOCKED = "blocked"
    """The service's worker cannot start until something happens that may take hours, such as the end of a job."""
    FAILED = "failed"
    """The last worker failed to load, and the supervisor starts no new worker until its backoff has elapsed."""
    AWAKE = "awake"
    """The service's worker has finished loading."""


class OnDemandServiceState(NamedTuple):
    """The phase of an on-demand service, with a `text` on what it waits for, or why it failed or last stopped."""

    phase: Phase
    text: str = ""

    @property
    def labels(self) -> dict[str, str]:
        return {PHASE: self.phase.value, PHASE_TEXT: self.text}


class _HasLabels(Protocol):
    @property
    def labels(self) -> Mapping[str, object]: ...


def read_on_demand_state(supervisors: Sequence[ListedSupervisor]) -> OnDemandServiceState | None:
    """Returns the state of an on-demand service, given the supervisors of that one service.

    Returns None if the service has no supervisor or does not run on demand.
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
    """Returns the number of workers that a service's supervisor process was configured to run.

    This is normally the supervisor's label `count`. For a service that starts on demand, the result is always 1. Such a
    service publishes a count of 0 while it sleeps, so that older releases do not think that a worker is missing.
    """
    if IDLE in supervisor.labels:
        return 1
    return get_int_label(supervisor.labels, COUNT, default)


def build_demand_report_labels(user: str, *, is_held: bool) -> dict[str, str | bool]:
    """Returns the labels with which a proxy reports that it has requests for a service of `user`.

    `is_held` is True if at least one of the requests is waiting for a worker.
    """
    return {_FOR_USER: user, _IS_HELD: is_held}


def has_reported_requests(proxy_reports: Iterable[_HasLabels], user: str) -> bool:
    """Returns True if a proxy reports a waiting or running request for the service of `user`.

    `proxy_reports` must contain only reports about one service name.
    """
    return any(report.labels.get(_FOR_USER) == user for report in proxy_reports)


def has_waiting_requests(proxy_reports: Iterable[_HasLabels], user: str) -> bool:
    """Returns True if a proxy reports a request that is waiting for a worker of the service of `user`.

    `proxy_reports` must contain only reports about one service name.
    """
    return has_reported_requests((report for report in proxy_reports if report.labels.get(_IS_HELD) is True), user)
