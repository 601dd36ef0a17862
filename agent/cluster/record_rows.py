"""Converts a node's record to plain values and back without a loss, so that a replica decides as its agent does.

The rows of `api.node_maps` are for people: they round times and omit fields. Here fields with their default are left
out, times are those of the agent's clock, and unknown fields are ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, TypeVar

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.values.devices import DeviceGroup
from ...placement.nodes.node_record import (
    NO_NOTE,
    Engines,
    NodeRecord,
    NodeState,
    NodeVitals,
    ResidentModel,
    Schedulable,
    ScheduleNote,
)
from ...placement.nodes.runtimes import Runtime

Row = dict[str, Any]
Value = TypeVar("Value")


def _usual(kind: type, *, without: Iterable[str] = ()) -> tuple[tuple[str, Any], ...]:
    """Returns the fields of a class with their defaults, without those that need their own conversion."""
    fields = (field for field in attrs.fields(kind) if field.init)
    return tuple((field.name, field.default) for field in fields if field.name not in without)


_RECORD = _usual(
    NodeRecord, without=("state", "schedulable", "capabilities", "vitals", "schedule_note", "runtimes", "engines")
)
_USUAL: dict[type, tuple[tuple[str, Any], ...]] = {
    kind: _usual(kind) for kind in (NodeVitals, DeviceGroup, ScheduleNote, ResidentModel)
}
_ENGINES = _usual(Engines, without=("models",))
_RUNTIME = _usual(Runtime, without=("roles", "actors", "labels"))


def record_row(record: NodeRecord, *, with_capabilities: bool) -> Row:
    """Returns the row of a record, without capabilities if the reader has them already."""
    row = _unusual_fields(record, _RECORD)
    if record.state is not NodeState.ALIVE:
        row["state"] = record.state.value
    if record.schedulable is not Schedulable.YES:
        row["schedulable"] = record.schedulable.value
    if record.vitals is not None:
        row["vitals"] = _unusual_fields(record.vitals, _USUAL[NodeVitals])
    if record.schedule_note != NO_NOTE:
        row["schedule_note"] = _unusual_fields(record.schedule_note, _USUAL[ScheduleNote])
    if record.runtimes:
        row["runtimes"] = [_runtime_row(runtime) for runtime in record.runtimes]
    if record.engines is not None:
        models = [_unusual_fields(model, _USUAL[ResidentModel]) for model in record.engines.models]
        row["engines"] = {**_unusual_fields(record.engines, _ENGINES), "models": models}
    if with_capabilities:
        row["capabilities"] = None if record.capabilities is None else _capabilities_row(record.capabilities)
    return row


def record_of(row: Mapping[str, Any], held: NodeRecord | None) -> NodeRecord:
    """Returns the record of a row. If capabilities are missing or equal, it has the object of `held`.

    Raises KeyError, TypeError or ValueError if this is not a row.
    """
    before = None if held is None else held.capabilities
    told = row.get("capabilities")
    capabilities = before if "capabilities" not in row else None if told is None else _capabilities_of(told)
    vitals, engines, note = row.get("vitals"), row.get("engines"), row.get("schedule_note")
    return NodeRecord(
        **_known(row, _RECORD),
        state=NodeState(row.get("state", NodeState.ALIVE)),
        schedulable=Schedulable(row.get("schedulable", Schedulable.YES)),
        capabilities=before if capabilities == before else capabilities,
        vitals=None if vitals is None else _made(NodeVitals, vitals),
        schedule_note=NO_NOTE if note is None else _made(ScheduleNote, note),
        runtimes=tuple(_runtime_of(told) for told in row.get("runtimes", ())),
        engines=None if engines is None else _engines_of(engines),
    )


def _unusual_fields(value: object, usual: Iterable[tuple[str, Any]]) -> Row:
    return {name: held for name, default in usual if (held := getattr(value, name)) != default}


def _known(row: Mapping[str, Any], usual: Iterable[tuple[str, Any]]) -> Row:
    found = {name: row[name] for name, _ in usual if name in row}
    return {name: tuple(value) if value.__class__ is list else value for name, value in found.items()}


def _made(kind: type[Value], row: Mapping[str, Any]) -> Value:
    return kind(**_known(row, _USUAL[kind]))


def _capabilities_row(have: NodeCapabilities) -> Row:
    return {
        "labels": dict(have.labels),
        "devices": [_unusual_fields(group, _USUAL[DeviceGroup]) for group in have.devices],
        "unlisted": [list(item) for item in have.unlisted],
    }


def _capabilities_of(row: Mapping[str, Any]) -> NodeCapabilities:
    devices = [_made(DeviceGroup, group) for group in row["devices"]]
    return NodeCapabilities(row["labels"], devices, unlisted=[(code, value) for code, value in row["unlisted"]])


def _runtime_row(runtime: Runtime) -> Row:
    names = {"roles": list(runtime.roles), "actors": list(runtime.actors)}
    return {**_unusual_fields(runtime, _RUNTIME), **names, "labels": dict(runtime.labels)}


def _runtime_of(row: Mapping[str, Any]) -> Runtime:
    roles, actors, labels = tuple(row["roles"]), tuple(row["actors"]), MappingProxyType(row["labels"])
    return Runtime(**_known(row, _RUNTIME), roles=roles, actors=actors, labels=labels)


def _engines_of(row: Mapping[str, Any]) -> Engines:
    return Engines(**_known(row, _ENGINES), models=tuple(_made(ResidentModel, model) for model in row["models"]))
