"""The nodes that publish each runtime name, so that a query for one name reads only these nodes.

`Index` updates them with each record. `preselect` and `workers` read them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any

import attrs

from ..nodes.node_record import NodeRecord
from .bitsets import grouped, with_bit
from .node_orders import IndexedNode

# The fields of a record on which its workers depend. Vitals and claims are not among them, because they change often.
_about_workers = attrgetter(
    "runtimes", "starting", "supervisors", "avoiding", "name", "state", "gone_at", "refused", "schedulable"
)


@attrs.frozen(eq=False)
class Publishers:
    """The bitset of the nodes that publish one name, whatever their state.

    Views share this object until the workers of one of these nodes change. So `derived` outlasts other changes.
    """

    mask: int
    derived: dict[object, Any] = attrs.field(factory=dict[object, Any], init=False, repr=False)
    """A cache for values computed from these nodes' workers. Each caller uses its own keys."""


def publishers_of(nodes: Iterable[IndexedNode]) -> Mapping[str, Publishers]:
    masks = grouped((name, node.slot) for node in nodes for name in _names(node.record))
    return {name: Publishers(mask) for name, mask in masks.items()}


def publishers_after(
    by_name: Mapping[str, Publishers], slot: int, old: NodeRecord | None, new: NodeRecord | None
) -> Mapping[str, Publishers]:
    """Returns the publishers after the record in a slot has changed. None stands for an empty slot."""
    if not by_name and not _names(new):
        return by_name
    if old is not None and new is not None and _about_workers(old) == _about_workers(new):
        return by_name
    before, after = _names(old), _names(new)
    if not before and not after:
        return by_name
    changed = dict(by_name)
    for name in before | after:
        if mask := with_bit(changed.pop(name).mask if name in changed else 0, slot, on=name in after):
            changed[name] = Publishers(mask)
    return changed


def _names(record: NodeRecord | None) -> set[str]:
    if record is None:
        return set()
    return {runtime.name for runtime in (*record.runtimes, *record.starting, *record.supervisors, *record.avoiding)}
