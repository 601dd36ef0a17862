"""Fits items into a packet of a given size."""

from __future__ import annotations

from collections.abc import Iterable

from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from .frames import PAYLOAD_BYTES


def reply_limit(request_bytes: int, *, validated: bool) -> int:
    """Returns how many bytes of payload an answer may have.

    Without a validated source, the answer is no longer than the request.
    """
    return PAYLOAD_BYTES - VITALS_BYTES if validated else min(request_bytes, PAYLOAD_BYTES)


def fitting(parts: list[bytes], free_bytes: int) -> list[bytes]:
    """Returns the parts that fit into `free_bytes` bytes, in order."""
    chosen: list[bytes] = []
    for part in parts:
        if len(part) <= free_bytes:
            free_bytes -= len(part)
            chosen.append(part)
    return chosen


def fitting_prefix(parts: Iterable[bytes], free_bytes: int) -> list[bytes]:
    """Returns the parts before the first one that does not fit into `free_bytes` bytes."""
    chosen: list[bytes] = []
    for part in parts:
        free_bytes -= len(part)
        if free_bytes < 0:
            break
        chosen.append(part)
    return chosen
