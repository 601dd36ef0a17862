"""Reads the answer of `find` from compact rows, as nodes that share their parts with the nodes of earlier answers.

A caller may change a plain map, so `compact_rows.expand` copies every row, and `Node.of` then reads every copy. But the
vitals, labels, devices and runtimes of a `Node` are immutable. So they are built once for each version of a row, and an
answer adds only what is relative to it: the ages, the time to a deadline, and `here`.

No mutable part of a cached row may reach a caller. The plain maps of `found["nodes"]` are copies, made at first use.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

from . import compact_rows
from .frames import decode
from .values.node import Node, NodeFields, fields_in, node_with
from .values.outcome import Found, found_with

# A decoded row: the fields of its node, and the values from which each answer computes its `RELATIVE_FIELDS`.
_Row = tuple[NodeFields, dict[str, Any]]
_WITHOUT_LABELS: Mapping[str, Any] = {"labels": None}


def read_found(answer: dict[str, Any]) -> Found:
    """Reads the answer of a `PageJoiner` with `keep_compact`. The result equals `Found.of` the plain answer."""
    if "compact" not in answer:  # an older agent has sent plain rows
        return Found.of(answer)
    pages = answer.pop("compact")
    nodes: list[Node] = []
    try:
        for page in pages:
            nodes += _nodes_in(page)
    except compact_rows.MALFORMED as error:
        raise compact_rows.unreadable(error) from error
    return found_with(Found, tuple(nodes), answer).made_of(_PlainAnswer(answer, pages))


def _nodes_in(page: Any) -> Iterator[Node]:
    now, here, packed_rows, packed_labels = page
    cached_row = _row_cache(compact_rows.cache_size())
    if packed_labels is None:
        labelled = [_WITHOUT_LABELS] * len(packed_rows)
    else:
        labelled = map(compact_rows.cached_labels, packed_labels)
    for packed, known in zip(packed_rows, labelled, strict=True):
        shared, times = cached_row(packed)
        seen = compact_rows.as_seen(times.copy(), now, here)
        since_ms, age_ms = seen["since_ms"], seen["vitals_age_ms"]
        # `shared._replace` would be shorter, but takes twice as long.
        fields = NodeFields(
            shared.node_id,
            shared.name,
            shared.addr,
            shared.state,
            shared.generation,
            shared.incarnation,
            seen["here"],
            shared.schedulable,
            shared.weight,
            shared.udp_broken,
            shared.unreachable,
            shared.error,
            None if since_ms is None else since_ms / 1000,
            None if age_ms is None else age_ms / 1000,
            shared.vitals,
            MappingProxyType(known["labels"] or {}),
            shared.runtimes,
            shared.gpus_taken,
            shared.fit_score,
            shared.tier,
            shared.schedule_reason,
            seen["schedule_deadline_s"],
        )
        yield node_with(fields, known.get("devices") or ())


@functools.lru_cache(1)
def _row_cache(size: int) -> Callable[[bytes], _Row]:
    """Returns `_read_row` with a cache of this size. A new size drops the earlier cache."""
    return functools.lru_cache(size)(_read_row)


def _read_row(packed: bytes) -> _Row:
    row = decode(packed)
    return NodeFields._make(fields_in(row)), {name: row[name] for name in compact_rows.RELATIVE_FIELDS}


class _PlainAnswer(Mapping[str, Any]):
    """The answer as `call` returns it, for `found["nodes"]`. Few programs read it, so the rows are expanded late."""

    def __init__(self, head: dict[str, Any], pages: list[Any]) -> None:
        self._fields = head
        """The fields of the answer. They include `nodes` after its first use."""
        self._pages = pages

    def _whole(self) -> dict[str, Any]:
        if "nodes" not in self._fields:
            rows = [row for page in self._pages for row in compact_rows.expand(page)]
            self._fields.setdefault("nodes", rows)  # if two threads get here, both use the same list
        return self._fields

    def __getitem__(self, name: str) -> Any:
        return self._whole()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._whole())

    def __len__(self) -> int:
        return len(self._whole())
