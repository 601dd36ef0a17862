"""The runtimes published on this node. Each stays published while its connection to the agent is open.

When a runtime's process ends, the kernel closes its connection, and the runtime is withdrawn at once. Nothing is
stored: after a restart of the agent, runtimes publish themselves again.

`api/calls/held` publishes them, and `cluster/section_fields` decodes those of all nodes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

import attrs
import structlog

from ...capabilities.requirement.runtime_keys import check_name
from ...capabilities.values.checks import Check, checked, integer, list_of, map_of, maybe, row_of
from ...capabilities.values.errors import ValueRefused
from ...capabilities.values.values import CapValue, check_key, check_value
from ...placement.nodes.runtimes import Runtime
from ..errors import Refused
from .sections import packed, unpacked

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.runtimes")

# Limit of the section in bytes, because it is sent to every node after each change.
SECTION_BYTES = 8 << 10
MAX_RUNTIMES = 64
# One ordinary user may take three quarters of both limits. The rest stays free for other users.
_USER_BYTES = SECTION_BYTES * 3 // 4
_USER_RUNTIMES = MAX_RUNTIMES * 3 // 4
_HANDLE_CHARACTERS = 256
_MAX_NAMES = 256
_MAX_LABELS = 32
# Limit of rows to decode, so that a forged section costs little time. A node publishes at most `MAX_RUNTIMES`.
_MAX_ROWS = 256


class Runtimes:
    """The runtimes on this node. `publish` is called with the encoded gossip section after each change."""

    def __init__(self, publish: Callable[[bytes], None]) -> None:
        self._publish = publish
        self._entries: list[tuple[Runtime, int | None]] = []
        """Each runtime with the uid of its user, oldest first."""

    @property
    def current(self) -> tuple[Runtime, ...]:
        return tuple(runtime for runtime, _uid in self._entries)

    def published(self, runtime: Runtime, uid: int | None = None) -> contextlib.ExitStack:
        """Publishes the runtime until the end of the returned block. `uid`: its user; None for administrators.

        Raises:
            Refused: this instance is already published, or a limit of the node or of the user would be exceeded.
        """
        if any((other.name, other.instance) == (runtime.name, runtime.instance) for other in self.current):
            raise Refused(
                f"the runtime {runtime.name}/{runtime.instance} is already published",
                hint="withdraw the published instance first",
            )
        if len(self._entries) >= MAX_RUNTIMES:
            raise Refused(f"a node can have at most {MAX_RUNTIMES} runtimes", hint="withdraw another runtime first")
        if uid is not None:
            self._check_share(runtime, uid)
        payload = RuntimesPayload((*self.current, runtime)).encode()
        if len(payload) > SECTION_BYTES:
            hint = "publish fewer actor types, or use shorter names"
            raise Refused(
                f"the runtimes of this node would take {len(payload)} bytes; the limit is {SECTION_BYTES}", hint=hint
            )
        self._entries.append((runtime, uid))
        self._publish(payload)
        log.info("runtime.published", runtime=runtime.name, instance=runtime.instance, handle=runtime.handle)
        # Not @contextmanager: its generator would also withdraw the runtime when garbage-collected, in any thread or in
        # a forked child.
        block = contextlib.ExitStack()
        block.callback(self._withdraw, runtime, uid)
        return block

    def _withdraw(self, runtime: Runtime, uid: int | None) -> None:
        self._entries.remove((runtime, uid))
        log.info("runtime.withdrawn", runtime=runtime.name, instance=runtime.instance)
        self._publish(RuntimesPayload(self.current).encode())

    def _check_share(self, runtime: Runtime, uid: int) -> None:
        own = (*(other for other, owner in self._entries if owner == uid), runtime)
        if len(own) > _USER_RUNTIMES or len(RuntimesPayload(own).encode()) > _USER_BYTES:
            raise Refused(
                f"one user may publish at most {_USER_RUNTIMES} runtimes on this node,"
                f" with {_USER_BYTES} bytes in total",
                hint="withdraw another runtime first; this limit does not apply to root and the agent's user",
            )


@checked({"type": "string", "minLength": 1, "maxLength": _HANDLE_CHARACTERS})
def _handle(value: object, path: str) -> str:
    """Checks the address or id of a runtime."""
    if type(value) is not str or not value.isprintable() or not 0 < len(value) <= _HANDLE_CHARACTERS:
        raise ValueRefused(path, f"printable text of 1 to {_HANDLE_CHARACTERS} characters", value)
    return value


_names = list_of(check_name, max_items=_MAX_NAMES)
_value = Check(check_value, {"type": ["string", "integer", "boolean"]})
_pairs = map_of(Check(check_key, {"type": "string"}), _value, max_items=_MAX_LABELS)


@checked(_pairs.schema)
def _labels(value: object, path: str) -> Mapping[str, CapValue]:
    return MappingProxyType(_pairs(value, path))


# The checks for the fields of a `Runtime`, in the order of a row.
FIELDS: Mapping[str, Check] = {
    "name": check_name,
    "instance": check_name,
    "handle": _handle,
    "roles": _names,
    "actors": _names,
    "labels": _labels,
    "slots": maybe(integer(0, (1 << 31) - 1)),
}


@attrs.frozen
class RuntimesPayload:
    """The section with the runtimes of one node: a msgpack array of rows.

    `decode` leaves out invalid rows, and ignores additional fields of later versions.
    """

    runtimes: tuple[Runtime, ...] = ()

    def encode(self) -> bytes:
        return packed([[_row(runtime) for runtime in self.runtimes]])

    @classmethod
    def decode(cls, data: bytes) -> RuntimesPayload:
        """Decodes the section. Raises PayloadError when it is not an array of rows."""
        rows = unpacked(_RUNTIMES, data, "runtimes")["runtimes"]
        return cls(tuple(runtime for runtime in rows if runtime is not None))


def _row(runtime: Runtime) -> list[Any]:
    return [dict(runtime.labels) if name == "labels" else getattr(runtime, name) for name in FIELDS]


def _runtime(row: object, path: str) -> Runtime | None:
    try:
        return Runtime(**_ROW(row, path))
    except ValueRefused:
        return None


_ROW = row_of(FIELDS)
_RUNTIMES = row_of({"runtimes": list_of(Check(_runtime), max_items=_MAX_ROWS)})
