"""Writes metrics in the two text formats of Prometheus: its own (0.0.4), and OpenMetrics (1.0.0).

`http.documents` uses this module to answer `/metrics`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from ....gossip.values.histogram import Histogram
from .metric import Family, MetricKind

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"

_TOTAL = "_total"
_ESCAPED = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n"})
_ESCAPED_HELP = str.maketrans({"\\": "\\\\", "\n": "\\n"})


def wants_openmetrics(accept: str) -> bool:
    """Returns True if the client prefers OpenMetrics. By default it gets the older format."""
    weights = {"application/openmetrics-text": 0.0, "text/plain": 0.0}
    for item in accept.lower().split(","):
        media_type, *parameters = (part.strip() for part in item.split(";"))
        if media_type in weights:
            given = next((text[2:] for text in parameters if text.startswith("q=")), "1")
            weights[media_type] = max(weights[media_type], _weight(given))
    return weights["application/openmetrics-text"] > weights["text/plain"]


def _weight(text: str) -> float:
    try:
        weight = float(text)
    except ValueError:
        return 0.0
    return weight if 0.0 <= weight <= 1.0 else 0.0


def encode_metrics(families: Iterable[Family], *, openmetrics: bool) -> bytes:
    """Returns all metrics as text."""
    lines = [line for family in families for line in _lines(family, openmetrics=openmetrics)]
    if openmetrics:
        lines.append("# EOF")
    return ("\n".join(lines) + "\n").encode("utf-8", "replace")


def _lines(family: Family, *, openmetrics: bool) -> Iterator[str]:
    metric = family.metric
    # OpenMetrics omits a counter's `_total` suffix in the HELP, TYPE and UNIT lines; the older format keeps it.
    name = metric.name.removesuffix(_TOTAL) if openmetrics and metric.kind is MetricKind.COUNTER else metric.name
    yield f"# HELP {name} {metric.help.translate(_ESCAPED_HELP)}"
    yield f"# TYPE {name} {metric.kind}"
    if openmetrics and metric.unit:
        yield f"# UNIT {name} {metric.unit}"
    for values, reading in family.readings:
        labels = [f'{label}="{value.translate(_ESCAPED)}"' for label, value in zip(metric.labels, values, strict=True)]
        if isinstance(reading, Histogram):
            yield from _histogram(metric.name, labels, reading)
        else:
            yield f"{metric.name}{_braced(labels)} {_number(reading)}"


def _histogram(name: str, labels: Sequence[str], histogram: Histogram) -> Iterator[str]:
    count = 0
    for bound, more in zip((*histogram.bounds, math.inf), histogram.counts, strict=True):
        count += more
        limit = f'le="{_number(bound)}"'
        yield f"{name}_bucket{_braced([*labels, limit])} {count}"
    yield f"{name}_count{_braced(labels)} {count}"
    yield f"{name}_sum{_braced(labels)} {_number(histogram.total)}"


def _braced(labels: Sequence[str]) -> str:
    return "{" + ",".join(labels) + "}" if labels else ""


def _number(value: float) -> str:
    if value == math.inf:
        return "+Inf"
    return str(value) if isinstance(value, float) else str(int(value))
