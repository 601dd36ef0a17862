"""Converts nodes of a view to `client.values`, for queries in the same process."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter
from types import MappingProxyType
from typing import Any

from ...capabilities.values.values import CapValue
from ...placement.index.ages import ages_of
from ...placement.index.view import View
from ...placement.nodes.facts import NodeFacts
from ...placement.nodes.node_record import NodeRecord
from ..client.values import Node, Picture, Runtime, Vitals

_NO_LABELS: Mapping[str, CapValue] = MappingProxyType({})
_vitals = attrgetter(*Vitals._fields)
_runtime = attrgetter("name", *Runtime._fields[1:])
_HERE, _SINCE, _AGE, _DEADLINE, _LABELS = map(
    Node._fields.index, ("here", "since_s", "age_s", "schedule_deadline_s", "labels")
)


def node_values(
    records: Iterable[NodeRecord], now: float, here: str, *, labels: bool | tuple[str, ...] = True
) -> tuple[Node, ...]:
    """Converts records to the same nodes that the socket would return.

    This takes most of the time of a query. So the fields are kept with the record, and each answer sets only the five
    that can differ. `Node._replace` would look at every field.
    """
    nodes: list[Node] = []
    for record in records:
        fields: list[Any] = (record.derived.get(Node) or _lasting(record)).copy()
        fields[_HERE] = record.node_id == here
        if (since := record.since) is not None:
            fields[_SINCE] = now - since if now > since else 0.0
        if (measured := record.vitals_at) is not None and record.vitals is not None:
            fields[_AGE] = now - measured if now > measured else 0.0
        if (deadline := record.schedule_note.deadline) is not None:
            fields[_DEADLINE] = int(deadline - now)
        if labels is not True:
            fields[_LABELS] = _chosen(fields[_LABELS], labels) if labels else _NO_LABELS
        nodes.append(Node._make(fields))
    return tuple(nodes)


def node_value(record: NodeRecord, now: float, here: str, *, labels: bool | tuple[str, ...] = True) -> Node:
    return node_values((record,), now, here, labels=labels)[0]


def _chosen(labels: Mapping[str, CapValue], keys: tuple[str, ...]) -> Mapping[str, CapValue]:
    return MappingProxyType({key: labels[key] for key in keys if key in labels})


def _lasting(record: NodeRecord) -> list[Any]:
    """Returns the fields of a node as far as they depend only on the record, and keeps them with it."""
    node = Node(
        node_id=record.node_id,
        name=record.name,
        addr=record.addr,
        state=record.state.value,
        generation=record.generation,
        incarnation=record.incarnation,
        schedulable=record.schedulable.value,
        weight=record.weight,
        udp_broken=record.udp_broken,
        unreachable=record.unreachable,
        error=record.error,
        vitals=None if record.vitals is None else Vitals._make(_vitals(record.vitals)),
        labels=_NO_LABELS if record.capabilities is None else record.capabilities.labels,
        runtimes=tuple(map(Runtime._make, map(_runtime, record.runtimes))),
        gpus_taken=record.gpus_taken,
        schedule_reason=record.schedule_note.reason or None,
    )
    return record.derived.setdefault(Node, list(node))


def chosen_value(node: NodeFacts, fit_score: int, now: float, here: str, *, labels: bool | tuple[str, ...]) -> Node:
    """Converts a node of a placement, with its fit score and tier."""
    record = node.record
    assert record is not None  # noqa: S101 - the facts of a view are made of its records
    value = node_value(record, now, here, labels=labels)
    return value._replace(fit_score=fit_score, tier=record.tier(now).name.lower())


def picture_value(view: View, now: float, token: str, cut_off_s: float | None = None) -> Picture:
    """Describes the view behind an answer (see `Picture`)."""
    ages = ages_of(view, now)
    return Picture(len(view), view.isolated, token, ages.youngest, ages.oldest, ages.stale, ages.unknown, cut_off_s)
