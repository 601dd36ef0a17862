"""Encodes metrics in the Prometheus text format (0.0.4) or in the OpenMetrics format (1.0.0).

The module `http.documents` uses this module to serve `/metrics`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from ....gossip.values.histogram import Histogram
from .metric import MetricFamily, MetricKind

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"

_COUNTER_SUFFIX = "_total"
_LABEL_VALUE_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n"})
_HELP_ESCAPES = str.maketrans({"\\": "\\\\", "\n": "\\n"})


def wants_openmetrics(accept_header: str) -> bool:
    """Returns True if the `Accept` header ranks OpenMetrics above the plain Prometheus text format."""
    weights = {"application/openmetrics-text": 0.0, "text/plain": 0.0}
    for item in accept_header.lower().split(","):
        media_type, *parameters = (part.strip() for part in item.split(";"))
        if media_type in weights:
            quality = next((text[2:] for text in parameters if text.startswith("q=")), "1")
            weights[media_type] = max(weights[media_type], _parse_quality_value(quality))
    return weights["application/openmetrics-text"] > weights["text/plain"]


def _parse_quality_value(text: str) -> float:
    """Parses the `q` value of an item in an `Accept` header. An invalid or out-of-range value counts as 0."""
    try:
        weight = float(text)
    except ValueError:
        return 0.0
    return weight if 0.0 <= weight <= 1.0 else 0.0


def encode_metrics(families: Iterable[MetricFamily], *, openmetrics: bool) -> bytes:
    """Encodes metrics as the body of a `/metrics` response, in the OpenMetrics or the Prometheus text format."""
    lines = [line for family in families for line in _format_metric_lines(family, openmetrics=openmetrics)]
    if openmetrics:
        lines.append("# EOF")
    return ("\n".join(lines) + "\n").encode("utf-8", "replace")


def _format_metric_lines(family: MetricFamily, *, openmetrics: bool) -> Iterator[str]:
    """Yields the text lines for one metric: its metadata, followed by its samples."""
    metric = family.metric
    metadata_name = metric.name
    if openmetrics and metric.kind is MetricKind.COUNTER:
        # OpenMetrics omits a counter's `_total` suffix in the HELP, TYPE and UNIT lines.
        metadata_name = metadata_name.removesuffix(_COUNTER_SUFFIX)
    yield f"# HELP {metadata_name} {metric.help.translate(_HELP_ESCAPES)}"
    yield f"# TYPE {metadata_name} {metric.kind}"
    if openmetrics and metric.unit:
        yield f"# UNIT {metadata_name} {metric.unit}"

    for label_values, reading in family.readings:
        labels = [
            f'{label}="{value.translate(_LABEL_VALUE_ESCAPES)}"'
            for label, value in zip(metric.labels, label_values, strict=True)
        ]
        if isinstance(reading, Histogram):
            yield from _format_histogram_lines(metric.name, labels, reading)
        else:
            yield f"{metric.name}{_format_label_set(labels)} {_format_sample_value(reading)}"


def _format_histogram_lines(name: str, labels: Sequence[str], histogram: Histogram) -> Iterator[str]:
    """Yields the cumulative `_bucket` lines of a histogram, followed by its `_count` and `_sum` lines."""
    count = 0
    for bound, bucket_count in zip((*histogram.bounds, math.inf), histogram.counts, strict=True):
        count += bucket_count
        bound_label = f'le="{_format_sample_value(bound)}"'
        yield f"{name}_bucket{_format_label_set([*labels, bound_label])} {count}"
    yield f"{name}_count{_format_label_set(labels)} {count}"
    yield f"{name}_sum{_format_label_set(labels)} {_format_sample_value(histogram.total)}"


def _format_label_set(labels: Sequence[str]) -> str:
    return "{" + ",".join(labels) + "}" if labels else ""


def _format_sample_value(value: float) -> str:
    if value == math.inf:
        return "+Inf"
    return str(value) if isinstance(value, float) else str(int(value))
