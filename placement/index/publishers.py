"""Tracks which nodes publish each service name, so that a query for one service reads only those nodes.

`Index` updates the publishers with each record. `preselect` and `workers` read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any

import attrs

from ..nodes.node_record import NodeRecord
from .bits import masks_by_key, with_bit
from .orders import IndexedNode

# Reads the fields of a node record that affect worker listings. Vitals and claims, which change often, are left out.
_worker_fields_of = attrgetter(
    "runtimes", "starting", "supervisors", "avoiding", "name", "state", "gone_at", "refused", "schedulable"
)


@attrs.frozen(eq=False)
class ServicePublishers:
    """The bitset of the nodes that run one service, including dead nodes and nodes that have left.

    The object is replaced only when the workers of one of these nodes change. Results cached on it thus survive
    unrelated updates of the cluster.
    """

    mask: int
    derived: dict[object, Any] = attrs.field(factory=dict[object, Any], init=False, repr=False)
    """A cache for values computed from these nodes' workers. Each caller uses its own keys."""


def publishers_of(nodes: Iterable[IndexedNode]) -> Mapping[str, ServicePublishers]:
    masks = masks_by_key((name, node.slot) for node in nodes for name in _published_service_names(node.record))
    return {name: ServicePublishers(mask) for name, mask in masks.items()}


def update_publishers(
    by_name: Mapping[str, ServicePublishers], slot: int, old: NodeRecord | None, new: NodeRecord | None
) -> Mapping[str, ServicePublishers]:
    """Returns each service's publishers after the record in a slot changed. None stands for an empty slot."""
    if not by_name and not _published_service_names(new):
        return by_name
    if old is not None and new is not None and _worker_fields_of(old) == _worker_fields_of(new):
        return by_name
    old_names, new_names = _published_service_names(old), _published_service_names(new)
    if not old_names and not new_names:
        return by_name

    # Create a new object for each of the node's services, even if its set of nodes is unchanged. That discards the
    # worker lists cached on the old object.
    updated = dict(by_name)
    for name in old_names | new_names:
        old_mask = updated.pop(name).mask if name in updated else 0
        new_mask = with_bit(old_mask, slot, on=name in new_names)
        if new_mask:
            updated[name] = ServicePublishers(new_mask)
    return updated


def _published_service_names(record: NodeRecord | None) -> set[str]:
    if record is None:
        return set()
    return {runtime.name for runtime in (*record.runtimes, *record.starting, *record.supervisors, *record.avoiding)}
