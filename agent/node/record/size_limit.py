"""Chooses the labels to omit when the record is too large, so that the agent can start anyway.

A record can grow by a few bytes, for example by a longer kernel version, and then exceed its limit. The largest labels
are omitted first, so that few are needed: first those set at run time, then configured ones, then those of hooks and
`labels.d`. Labels of probes always stay.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ....capabilities.record.record import MAX_RECORD_BYTES, NodeCapabilities
from ....capabilities.values.errors import RecordError
from ....capabilities.values.labels import lookup
from ....capabilities.values.values import CapValue

# Limit in bytes of labels set at run time: half of the record, so that users in `api.group` cannot fill the record.
# Detected and configured labels need much less than the other half.
LABEL_SHARE = 8 * 1024
# Bytes that configured labels must leave for detected ones; otherwise the configuration is refused. A large machine
# with 60 labels and 16 device groups needs less than 2 KiB.
DETECTED_SHARE = 4 * 1024
CONFIGURED_SHARE = MAX_RECORD_BYTES - DETECTED_SHARE

Labels = Mapping[str, CapValue]


def label_bytes(labels: Labels) -> int:
    """Returns the encoded size of the labels in bytes; `MAX_RECORD_BYTES + 1` if they do not fit into a record."""
    try:
        return len(NodeCapabilities(labels).to_wire())
    except RecordError:
        return MAX_RECORD_BYTES + 1


def surplus(
    detected: Labels, configured: Labels, chosen: Labels, fits: Callable[[frozenset[str]], bool]
) -> frozenset[str]:
    """Returns the keys to omit until the record `fits`. `chosen`: the labels set at run time.

    If the record never fits, returns all keys that may be omitted. Publishing the record then fails.
    """
    omitted: frozenset[str] = frozenset()
    hooks = {key: value for key, value in detected.items() if lookup(key) is None}
    for layer in (chosen, configured, hooks):
        for key in sorted(layer, key=lambda key: (-_bytes(key, layer[key]), key)):
            if fits(omitted):
                return omitted
            omitted |= {key}
    return omitted


def _bytes(key: str, value: CapValue) -> int:
    return len(key) + len(str(value).encode())
