"""Converts a node's record to plain values and back without a loss, so that a replica decides as its agent does.

The maps of `api.node_maps` are for people: they round times and omit fields. Here fields with their default are left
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

PlainMap = dict[str, Any]
Value = TypeVar("Value")


def _usual(kind: type, *, without: Iterable[str] = ()) -> tuple[tuple[str, Any], ...]:
    """Returns (name, default) for each constructor field of an attrs class, except the fields named in `without`."""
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


def record_to_map(record: NodeRecord, *, with_capabilities: bool) -> PlainMap:
    """Converts a record to plain values. Pass `with_capabilities=False` if the receiver has them already."""
    plain = _unusual_fields(record, _RECORD)
    if record.state is not NodeState.ALIVE:
        plain["state"] = record.state.value
    if record.schedulable is not Schedulable.YES:
        plain["schedulable"] = record.schedulable.value
    if record.vitals is not None:
        plain["vitals"] = _unusual_fields(record.vitals, _USUAL[NodeVitals])
    if record.schedule_note != NO_NOTE:
        plain["schedule_note"] = _unusual_fields(record.schedule_note, _USUAL[ScheduleNote])
    if record.runtimes:
        plain["runtimes"] = [_runtime_map(runtime) for runtime in record.runtimes]
    if record.engines is not None:
        models = [_unusual_fields(model, _USUAL[ResidentModel]) for model in record.engines.models]
        plain["engines"] = {**_unusual_fields(record.engines, _ENGINES), "models": models}
    if with_capabilities:
        plain["capabilities"] = None if record.capabilities is None else _capabilities_map(record.capabilities)
    return plain


def record_of(plain: Mapping[str, Any], held: NodeRecord | None) -> NodeRecord:
    """Rebuilds a record from the result of `record_to_map`.

    `held`: the node's previous record. Its capabilities object is reused if `plain` omits or repeats the capabilities.

    Raises KeyError, TypeError or ValueError if `plain` is malformed.
    """
    before = None if held is None else held.capabilities
    encoded = plain.get("capabilities")
    capabilities = before if "capabilities" not in plain else None if encoded is None else _capabilities_of(encoded)
    vitals, engines, note = plain.get("vitals"), plain.get("engines"), plain.get("schedule_note")
    return NodeRecord(
        **_known(plain, _RECORD),
        state=NodeState(plain.get("state", NodeState.ALIVE)),
        schedulable=Schedulable(plain.get("schedulable", Schedulable.YES)),
        capabilities=before if capabilities == before else capabilities,
        vitals=None if vitals is None else _made(NodeVitals, vitals),
        schedule_note=NO_NOTE if note is None else _made(ScheduleNote, note),
        runtimes=tuple(_runtime_of(runtime) for runtime in plain.get("runtimes", ())),
        engines=None if engines is None else _engines_of(engines),
    )


def _unusual_fields(value: object, usual: Iterable[tuple[str, Any]]) -> PlainMap:
    return {name: held for name, default in usual if (held := getattr(value, name)) != default}


def _known(plain: Mapping[str, Any], usual: Iterable[tuple[str, Any]]) -> PlainMap:
    found = {name: plain[name] for name, _ in usual if name in plain}
    return {name: tuple(value) if value.__class__ is list else value for name, value in found.items()}


def _made(kind: type[Value], plain: Mapping[str, Any]) -> Value:
    return kind(**_known(plain, _USUAL[kind]))


def _capabilities_map(have: NodeCapabilities) -> PlainMap:
    return {
        "labels": dict(have.labels),
        "devices": [_unusual_fields(group, _USUAL[DeviceGroup]) for group in have.devices],
        "unlisted": [list(item) for item in have.unlisted],
    }


def _capabilities_of(plain: Mapping[str, Any]) -> NodeCapabilities:
    devices = [_made(DeviceGroup, group) for group in plain["devices"]]
    return NodeCapabilities(plain["labels"], devices, unlisted=[(code, value) for code, value in plain["unlisted"]])


def _runtime_map(runtime: Runtime) -> PlainMap:
    names = {"roles": list(runtime.roles), "actors": list(runtime.actors)}
    return {**_unusual_fields(runtime, _RUNTIME), **names, "labels": dict(runtime.labels)}


def _runtime_of(plain: Mapping[str, Any]) -> Runtime:
    roles, actors, labels = tuple(plain["roles"]), tuple(plain["actors"]), MappingProxyType(plain["labels"])
    return Runtime(**_known(plain, _RUNTIME), roles=roles, actors=actors, labels=labels)


def _engines_of(plain: Mapping[str, Any]) -> Engines:
    return Engines(**_known(plain, _ENGINES), models=tuple(_made(ResidentModel, model) for model in plain["models"]))
