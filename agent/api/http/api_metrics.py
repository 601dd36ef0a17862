"""Declares the Prometheus metrics of the agent's API: calls, errors, latency, connections and waiting requests.

The metrics cover the clients of all sockets, not only HTTP clients. The `documents` module adds them to `/metrics`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from ....placement.resources.demand import milli_to_units
from ...errors import ShoalError
from ..metrics.metric import Metric, MetricKind, MetricSample, samples_labelled_by_key, unlabelled_sample
from ..registry import Api

if TYPE_CHECKING:
    from ...reserving.waitlist import WaitingRequest

# The names of the API's event counters, other than the counters for calls and errors. Listing the names here lets
# `/metrics` export each counter as 0 before its first event.
INCIDENTS = (
    "connections ended for an administrator", "connections turned away", "late calls of nodes", "resync",
    "slow requests", "stalled clients",
)  # fmt: skip


def _read_call_counts(api: Api) -> Iterator[MetricSample]:
    return samples_labelled_by_key({name: api.counters[name] for name in api.call_names})


def _read_error_counts(api: Api) -> Iterator[MetricSample]:
    return samples_labelled_by_key({kind: api.counters[kind] for kind in (ShoalError.kind, *ShoalError.by_kind)})


def _read_incident_counts(api: Api) -> Iterator[MetricSample]:
    """Yields one sample for each kind of incident, such as "slow requests" or "stalled clients".

    `api.counters` mixes counts of calls, errors and incidents. So the names of calls and errors are filtered out.
    """
    call_and_error_names = {*api.call_names, ShoalError.kind, *ShoalError.by_kind}
    return samples_labelled_by_key(
        {name: api.counters[name] for name in {*INCIDENTS, *api.counters} - call_and_error_names}
    )


def _sum_over_waiting_tasks_by_user(
    api: Api, amount_per_task: Callable[[WaitingRequest], float]
) -> Iterator[MetricSample]:
    """Yields one metric sample per user: the total that the user's queued tasks need, such as their number of GPUs.

    `amount_per_task` returns the amount for one task. One queued request may stand for several identical tasks, and
    each of them is counted.
    """
    by_user: dict[str, float] = defaultdict(float)
    for waiter in api.coordinator.waitlist.waiting_requests() if api.has_coordinator else ():
        by_user[waiter.caller.name or str(waiter.caller.uid)] += waiter.tasks * amount_per_task(waiter)
    return samples_labelled_by_key(by_user)


METRICS: tuple[Metric[Api], ...] = (
    Metric(
        name="shoal_waiting_tasks",
        kind=MetricKind.GAUGE,
        help="Requests and tasks from this node that wait for resources, not for another job. Each counts at one node.",
        labels=("user",),
        read=lambda api: _sum_over_waiting_tasks_by_user(api, lambda _waiter: 1),
    ),
    Metric(
        name="shoal_waiting_gpus",
        kind=MetricKind.GAUGE,
        help="Total GPUs that the waiting tasks request. A request for GPU memory alone counts as 0.",
        labels=("user",),
        read=lambda api: _sum_over_waiting_tasks_by_user(
            api, lambda waiter: waiter.copies * milli_to_units(waiter.demand.gpu_milli)
        ),
    ),
    Metric(
        name="shoal_api_calls_total",
        kind=MetricKind.COUNTER,
        help="Calls of the local API, by name.",
        labels=("call",),
        read=_read_call_counts,
    ),
    Metric(
        name="shoal_api_errors_total",
        kind=MetricKind.COUNTER,
        help="Calls that ended with an error, by kind of error.",
        labels=("kind",),
        read=_read_error_counts,
    ),
    Metric(
        name="shoal_api_call_seconds",
        kind=MetricKind.HISTOGRAM,
        help="Latency of requests, by call. Streams are not measured.",
        labels=("call",),
        unit="seconds",
        read=lambda api: samples_labelled_by_key(api.call_durations),
    ),
    Metric(
        name="shoal_api_connections",
        kind=MetricKind.GAUGE,
        help="Open connections of clients, by kind: socket, http, tcp for HTTP on a port, or metrics.",
        labels=("kind",),
        read=lambda api: samples_labelled_by_key(api.connections),
    ),
    Metric(
        name="shoal_api_incidents_total",
        kind=MetricKind.COUNTER,
        help="Refused, dropped, stalled or slow clients, resyncs of watches, and late calls from other nodes.",
        labels=("incident",),
        read=_read_incident_counts,
    ),
    Metric(
        name="shoal_api_watchers",
        kind=MetricKind.GAUGE,
        help="Subscriptions to changes of the cluster.",
        read=lambda api: unlabelled_sample(len(api.agent.subscriptions)),
    ),
)
