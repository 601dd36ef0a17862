"""The section of gossip with the runtimes of one node.

It has four arrays of rows: the runtimes that serve, those that are starting, supervisors, and the notes of proxies.
Releases up to 0.3 read only the first array, and the first seven fields of a row. So they never send a caller to a
worker that does not serve. Releases up to 0.5 ignore the last array.

`runtimes` encodes it, and `cluster/section_fields` decodes those of all nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any
from weakref import WeakValueDictionary

import attrs

from ...capabilities.values.checks import Check, as_check, check_name, flag, integer, list_of, map_of, or_null, row_of
from ...capabilities.values.errors import ValueRefused
from ...capabilities.values.values import INT_MAX, CapValue, check_key, check_value
from ...placement.nodes.runtimes import Runtime
from .sections import decode_msgpack, encode_msgpack

_TEXT_CHARACTERS = 256
_MAX_NAMES = 256
MAX_LABELS = 32
# Limit of rows to decode, so that a forged section costs little time. A node publishes far fewer.
_MAX_ROWS = 256


@as_check({"type": "string", "minLength": 1, "maxLength": _TEXT_CHARACTERS})
def _check_printable(value: object, path: str) -> str:
    if type(value) is not str or not value.isprintable() or not 0 < len(value) <= _TEXT_CHARACTERS:
        raise ValueRefused(path, f"printable text of 1 to {_TEXT_CHARACTERS} characters", value)
    return value


_names = list_of(check_name, max_items=_MAX_NAMES)
_value = Check(check_value, {"type": ["string", "integer", "boolean"]})
_pairs = map_of(Check(check_key, {"type": "string"}), _value, max_items=MAX_LABELS)


@as_check(_pairs.schema)
def _check_labels(value: object, path: str) -> Mapping[str, CapValue]:
    return MappingProxyType(_pairs(value, path))


# The checks for the fields of a `Runtime` that describe it, in the order of a row.
FIELDS: Mapping[str, Check] = {
    "name": check_name,
    "instance": check_name,
    "handle": _check_printable,
    "roles": _names,
    "actors": _names,
    "labels": _check_labels,
    "slots": or_null(integer(0, (1 << 31) - 1)),
}
# All fields of a row. The agent adds those after `FIELDS`.
ROW_FIELDS: Mapping[str, Check] = {
    **FIELDS,
    "user": or_null(_check_printable),
    "claim_id": or_null(_check_printable),
    "started": or_null(integer(-INT_MAX, INT_MAX)),
    "is_unconfirmed": flag,
    "ends_with_agent": flag,
}
_ROW = row_of(ROW_FIELDS, required=len(FIELDS))


@attrs.frozen
class RuntimesPayload:
    """The decoded section. `decode` leaves out invalid rows, and ignores additional fields of later versions."""

    runtimes: tuple[Runtime, ...] = ()
    starting: tuple[Runtime, ...] = ()
    supervisors: tuple[Runtime, ...] = ()
    avoiding: tuple[Runtime, ...] = ()

    def encode(self) -> bytes:
        arrays = [self.runtimes, self.starting, self.supervisors, *([self.avoiding] if self.avoiding else [])]
        return encode_msgpack([list(map(encode_runtime_row, rows)) for rows in arrays])

    @classmethod
    def decode(cls, data: bytes) -> RuntimesPayload:
        """Decodes the section. Raises PayloadError when it does not hold arrays of rows."""
        arrays: Mapping[str, Iterable[Runtime | None]] = decode_msgpack(_SECTION, data, "runtimes")
        return cls(**{name: tuple(filter(None, rows)) for name, rows in arrays.items()})


def description_size_bytes(runtimes: Iterable[Runtime]) -> int:
    """Returns the bytes that these runtimes take in the section, without the fields that the agent adds."""
    return len(encode_msgpack([[encode_runtime_row(runtime)[: len(FIELDS)] for runtime in runtimes]]))


def encode_runtime_row(runtime: Runtime) -> list[Any]:
    return [dict(runtime.labels) if name == "labels" else getattr(runtime, name) for name in ROW_FIELDS]


def decode_runtime_row(row: object, path: str) -> Runtime:
    """Reads the result of `encode_runtime_row`. Raises ValueRefused."""
    return Runtime(**_ROW(row, path))


def _decode_row_or_none(row: object, path: str) -> Runtime | None:
    try:
        key = encode_msgpack(row)
        return _DECODED.get(key) or _DECODED.setdefault(key, decode_runtime_row(row, path))
    except (ValueRefused, ValueError):  # msgpack reads deeper nesting than it writes
        return None


# The rows in use, by their bytes. A new version of a section repeats most rows, which need no second check.
_DECODED: WeakValueDictionary[bytes, Runtime] = WeakValueDictionary()
_ROWS = list_of(Check(_decode_row_or_none), max_items=_MAX_ROWS)
_SECTION = row_of(dict.fromkeys(attrs.fields_dict(RuntimesPayload), _ROWS), required=1)
