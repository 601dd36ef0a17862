"""Fits items into a packet of a given size."""

from __future__ import annotations

from collections.abc import Iterable

from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from .frames import PAYLOAD_BYTES


def room_for(request_bytes: int, *, validated: bool) -> int:
    """Returns how many bytes of payload an answer may have.

    Without a validated source, the answer is no longer than the request.
    """
    return PAYLOAD_BYTES - VITALS_BYTES if validated else min(request_bytes, PAYLOAD_BYTES)


def fitting(parts: list[bytes], room: int) -> list[bytes]:
    """Returns the parts that fit into `room` bytes, in order."""
    chosen: list[bytes] = []
    for part in parts:
        if len(part) <= room:
            room -= len(part)
            chosen.append(part)
    return chosen


def fitting_prefix(parts: Iterable[bytes], room: int) -> list[bytes]:
    """Returns the parts before the first one that does not fit into `room` bytes."""
    chosen: list[bytes] = []
    for part in parts:
        room -= len(part)
        if room < 0:
            break
        chosen.append(part)
    return chosen
