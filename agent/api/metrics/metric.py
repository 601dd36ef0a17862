"""The declaration of a metric, and its values at one time.

A metric is declared once, with name, kind, help, labels, and a function that reads its values. So tests can compare the
table in `docs/reference/metrics.md`, the alert rules and the dashboard with the declarations. Names follow those of
Prometheus: base units, the unit as a suffix, `_total` for counters. A counter has all its series from the start,
because Prometheus computes an increase between two samples, and would miss the events before the first one.

`daemon.metrics`, `daemon.capacity_metrics`, `http.api_metrics` and `http.service_metrics` declare the metrics.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Generic, TypeVar

import attrs

from ....gossip.values.histogram import Histogram

Source = TypeVar("Source")
# The values of the labels, in the order of their names, and the measured value.
Reading = tuple[tuple[str, ...], float | Histogram]


class MetricKind(enum.StrEnum):
    """Kinds of metrics, named as in the Prometheus and OpenMetrics text formats."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@attrs.frozen(kw_only=True)
class Metric(Generic[Source]):
    """One metric. `name` ends with `_total` for a counter; `unit` is the name's suffix before any `_total`."""

    name: str
    kind: MetricKind
    help: str
    labels: tuple[str, ...] = ()
    unit: str = ""
    read: Callable[[Source], Iterable[Reading]]


def metric(name: str, about: str, read: Callable[[Source], Iterable[Reading]], *labels: str) -> Metric[Source]:
    """Declares a counter if the name ends with `_total`, otherwise a gauge. The name also gives the unit."""
    kind = MetricKind.COUNTER if name.endswith("_total") else MetricKind.GAUGE
    suffix = name.removesuffix("_total").rpartition("_")[2]
    unit = suffix if suffix in ("seconds", "bytes") else ""
    return Metric(name=name, kind=kind, help=about, labels=labels, unit=unit, read=read)


@attrs.frozen
class Family:
    """A metric with its values at one time."""

    metric: Metric[object]
    readings: tuple[Reading, ...]


def read_all(metrics: Iterable[Metric[Source]], source: Source) -> Iterator[Family]:
    """Yields all metrics that have a value now."""
    for declared in metrics:
        readings = tuple(declared.read(source))
        if readings:
            yield Family(declared, readings)  # pyright: ignore[reportArgumentType] - it is not read again


def by_key(values: Mapping[str, float] | Mapping[str, Histogram]) -> Iterator[Reading]:
    """Yields a value for each key, with the key as the only label."""
    for key, value in sorted(values.items()):
        yield (key,), value


def one(value: float) -> tuple[Reading]:
    """Returns the value of a metric without labels."""
    return (((), value),)
