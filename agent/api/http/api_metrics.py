"""Metrics of the local API over all sockets: calls, errors, times and connections.

`documents` adds them to `/metrics`.
"""

from __future__ import annotations

from collections.abc import Iterator

from ...errors import ShoalError
from ..metrics.metric import Metric, MetricKind, Reading, by_key, one
from ..registry import Api


def _calls(api: Api) -> Iterator[Reading]:
    names = set(api.names)
    return by_key({name: count for name, count in api.counters.items() if name in names})


def _errors(api: Api) -> Iterator[Reading]:
    return by_key({name: count for name, count in api.counters.items() if name in ShoalError.by_kind})


def _incidents(api: Api) -> Iterator[Reading]:
    known = {*api.names, *ShoalError.by_kind}
    return by_key({name: count for name, count in api.counters.items() if name not in known})


METRICS: tuple[Metric[Api], ...] = (
    Metric(
        name="shoal_api_calls_total",
        kind=MetricKind.COUNTER,
        help="Calls of the local API, by name.",
        labels=("call",),
        read=_calls,
    ),
    Metric(
        name="shoal_api_errors_total",
        kind=MetricKind.COUNTER,
        help="Calls that ended with an error, by kind of error.",
        labels=("kind",),
        read=_errors,
    ),
    Metric(
        name="shoal_api_call_seconds",
        kind=MetricKind.HISTOGRAM,
        help="Time from a request to its answer, by call. Streams are not measured.",
        labels=("call",),
        unit="seconds",
        read=lambda api: by_key(api.seconds),
    ),
    Metric(
        name="shoal_api_connections",
        kind=MetricKind.GAUGE,
        help="Open connections of clients, by kind: socket, http, or tcp for HTTP on a port.",
        labels=("kind",),
        read=lambda api: by_key(api.connections),
    ),
    Metric(
        name="shoal_api_incidents_total",
        kind=MetricKind.COUNTER,
        help="Refused, evicted, stalled or slow clients, resyncs of watches, and late calls from other nodes.",
        labels=("incident",),
        read=_incidents,
    ),
    Metric(
        name="shoal_api_watchers",
        kind=MetricKind.GAUGE,
        help="Subscriptions to changes of the cluster.",
        read=lambda api: one(len(api.agent.subscriptions)),
    ),
)
