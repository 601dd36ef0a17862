"""The section with a node's runtimes: a msgpack array of rows. Additional fields of later versions are ignored."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import attrs

from ...capabilities.requirement.runtime_keys import NAME
from ...capabilities.values.checks import Check, checked, integer, list_of, map_of, maybe, row_of
from ...capabilities.values.errors import ValueRefused
from ...capabilities.values.values import CapValue, check_key, check_value
from ...placement.nodes.runtimes import Runtime
from .sections import packed, unpacked

_HANDLE_CHARACTERS = 256
_NAMES_MOST = 256
_LABELS_MOST = 32
# Limit of rows to decode; a node has fewer (`runtimes.MOST_RUNTIMES`).
_MOST_ROWS = 256


@checked({"type": "string", "minLength": 1, "maxLength": 64})
def _name(value: object, path: str) -> str:
    """Checks a name that requirements can use."""
    if type(value) is not str or NAME.fullmatch(value) is None:
        wanted = "at most 64 letters, digits, '_', '.' or '-', beginning with a letter or digit"
        raise ValueRefused(path, wanted, value)
    return value


@checked({"type": "string", "minLength": 1, "maxLength": _HANDLE_CHARACTERS})
def _handle(value: object, path: str) -> str:
    """Checks the address or id of a runtime."""
    if type(value) is not str or not value.isprintable() or not 0 < len(value) <= _HANDLE_CHARACTERS:
        raise ValueRefused(path, f"printable text of 1 to {_HANDLE_CHARACTERS} characters", value)
    return value


_names = list_of(_name, most=_NAMES_MOST)
_value = Check(check_value, {"type": ["string", "integer", "boolean"]})
_pairs = map_of(Check(check_key, {"type": "string"}), _value, most=_LABELS_MOST)


@checked(_pairs.schema)
def _labels(value: object, path: str) -> Mapping[str, CapValue]:
    return MappingProxyType(_pairs(value, path))


# The checks for the fields of a `Runtime`, in the order of a row.
FIELDS: Mapping[str, Check] = {
    "name": _name,
    "instance": _name,
    "handle": _handle,
    "roles": _names,
    "actors": _names,
    "labels": _labels,
    "slots": maybe(integer(0, (1 << 31) - 1)),
}


@attrs.frozen
class RuntimesPayload:
    """The runtimes of one node. `decode` leaves out invalid rows."""

    runtimes: tuple[Runtime, ...] = ()

    def encode(self) -> bytes:
        return packed([[_row(runtime) for runtime in self.runtimes]])

    @classmethod
    def decode(cls, data: bytes) -> RuntimesPayload:
        """Decodes the section. Raises PayloadError when it is not an array of rows."""
        found = unpacked(_RUNTIMES, data, "runtimes")["runtimes"]
        return cls(tuple(runtime for runtime in found if runtime is not None))


def _row(runtime: Runtime) -> list[Any]:
    return [dict(runtime.labels) if name == "labels" else getattr(runtime, name) for name in FIELDS]


def _runtime(row: object, path: str) -> Runtime | None:
    try:
        return Runtime(**_ROW(row, path))
    except ValueRefused:
        return None


_ROW = row_of(FIELDS)
_RUNTIMES = row_of({"runtimes": list_of(Check(_runtime), most=_MOST_ROWS)})
