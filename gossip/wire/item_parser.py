"""Parses the items at the end of a message. A long stream message is parsed in slices.

`codec` calls it for each message, `membership/backlog` for each slice. Unknown item types are skipped, so that later
versions can add some. Parsing needs time and memory linear in the input.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ..values import address as addresses
from ..values.errors import WireError
from . import items
from .items import ITEM_HEADER
from .messages import NO_ITEMS, Items, Row, SectionItem, VitalsItem, Want

# Limit of items in one message or slice; a datagram cannot hold more. Without the limit, a stream message of 1 MiB with
# empty items would be parsed in one turn.
MOST_ITEMS = 1024
# Bytes of a stream message that are parsed and merged in one turn of the event loop: about 400 rows, 5 ms.
SLICE_BYTES = 16 * 1024
# Limit of items in a long message. A message of 1 MiB has at most about 27 000 rows.
MOST_STREAM_ITEMS = 1 << 15
# Items about the message itself, at most one each: the field of `Items` that holds it, and the parser of its body.
_SINGLE: Mapping[int, tuple[str, Callable[[bytes], object]]] = {
    items.HASHES: ("hashes", items.parse_hashes),
    items.ADDRESS: ("address", addresses.unpack),
    items.BOOT: ("boot_id", items.parse_boot_id),
    items.CURSOR: ("cursor", items.parse_cursor),
    items.POSITION: ("position", items.parse_position),
    items.OBSERVED: ("observed", addresses.unpack),
    items.BODY: ("body", bytes),
    items.VIEW: ("view", items.parse_view),
}


def parse(data: bytes, start: int, *, most: int = MOST_ITEMS) -> Items:
    """Parses all items from `start` to the end, at most `most` of them. Raises WireError."""
    if start == len(data):
        return NO_ITEMS
    found = _ItemCollector()
    for count, (kind, begin, stop) in enumerate(_items(data, start)):
        if count >= most:
            raise WireError("items", f"at most {most}", count + 1)
        found.add(kind, data[begin:stop])
    return found.items()


def parse_long(data: bytes, start: int) -> Items:
    """Parses the items of a stream message, which may be long.

    Rows, sections and vitals of a long message are returned unparsed, as slices in `bulk`. A slice has at most
    `SLICE_BYTES`, or is one item. The reader parses one slice in each turn of the event loop. So a message of 1 MiB,
    which takes 0.1 s to parse and longer to merge, delays no ack.
    """
    if len(data) - start <= SLICE_BYTES:
        return parse(data, start)
    found, slices, pieces, size = _ItemCollector(), list[bytes](), list[bytes](), 0
    for count, (kind, begin, stop) in enumerate(_items(data, start)):
        if count >= MOST_STREAM_ITEMS:
            raise WireError("items", f"at most {MOST_STREAM_ITEMS}", count + 1)
        if kind in _SINGLE or kind == items.PADDING:
            found.add(kind, data[begin:stop])
            continue
        length = stop - begin + ITEM_HEADER
        if size + length > SLICE_BYTES and pieces:
            slices.append(b"".join(pieces))
            pieces, size = [], 0
        pieces.append(data[begin - ITEM_HEADER : stop])
        size += length
    if pieces:
        slices.append(b"".join(pieces))
    return found.items()._replace(bulk=tuple(slices))


def _items(data: bytes, start: int) -> Iterator[tuple[int, int, int]]:
    """Yields kind, begin and end of each item's body. Raises WireError."""
    end = len(data)
    while start < end:
        if end - start < ITEM_HEADER:
            raise WireError("item", f"{ITEM_HEADER} bytes of header", end - start)
        stop = start + ITEM_HEADER + (data[start + 1] << 8 | data[start + 2])
        if stop > end:
            raise WireError("item length", f"at most {end - start - ITEM_HEADER}", stop - start - ITEM_HEADER)
        yield data[start], start + ITEM_HEADER, stop
        start = stop


class _ItemCollector:
    """Collects the items of one message."""

    def __init__(self) -> None:
        self._rows: list[Row] = []
        self._ages: list[tuple[bytes, int]] = []
        self._sections: list[SectionItem] = []
        self._vitals: list[VitalsItem] = []
        self._wants: list[Want] = []
        self._single: dict[str, Any] = {}
        self._unknown = 0

    def add(self, kind: int, body: bytes) -> None:
        if kind == items.ROW:
            row, age = items.parse_row(body)
            self._rows.append(row)
            if age is not None:
                self._ages.append((row.claim.node_id, age))
        elif kind == items.SECTION:
            self._sections.append(items.parse_section(body))
        elif kind == items.VITALS:
            self._vitals.append(items.parse_vitals(body))
        elif kind == items.WANT:
            self._wants.append(items.parse_want(body))
        elif kind in _SINGLE:
            field, parsed = _SINGLE[kind]
            self._single[field] = parsed(body)
        elif kind != items.PADDING:
            self._unknown += 1

    def items(self) -> Items:
        if not (self._ages or self._sections or self._vitals or self._wants or self._unknown or self._single):
            return Items(tuple(self._rows))  # fast path for most gossip: keyword arguments are slow
        return Items(
            rows=tuple(self._rows),
            ages=tuple(self._ages),
            sections=tuple(self._sections),
            vitals=tuple(self._vitals),
            wants=tuple(self._wants),
            unknown=self._unknown,
            **self._single,
        )
